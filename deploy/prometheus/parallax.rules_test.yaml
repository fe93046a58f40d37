# The stories of the alerts: each fires on its own, and none on a healthy cluster. `make alerts-check` runs them (promtool test rules); those
# that take days are in parallax.days_test.yaml.
rule_files: [parallax.rules.yaml]
evaluation_interval: 1m
group_eval_order: [parallax-records, parallax-divergence, parallax-coverage, parallax-overload, parallax-log, parallax-running]

tests:
  # A day and a half of a healthy cluster c, whose Parallax a is restarted now and then (so that all its counters begin anew), and once
  # upgraded; of another Parallax, b, which leaves with its node, and of c, which comes with a new one. Member 3 is replaced by 4: its
  # series end, and others begin, which are not covered for a moment. Certificates are renewed. Clients of HTTP/1.1 come, one client breaks
  # HTTP/2, some calls are dropped, some checks are inconclusive, and the shadow is paused for half an hour.
  - name: a healthy cluster, with restarts, and members and Parallaxes that come and go
    interval: 1m
    input_series:
      - {series: 'up{job="p", instance="a"}', values: '1x700 0 0 1x1000 0 1x490'}
      - {series: 'up{job="p", instance="b"}', values: '1x900 0 stale'}
      - {series: 'up{job="p", instance="c"}', values: '_x1000 1x1200'}
      - {series: 'up{job="node", instance="n"}', values: '1x100 0x2100'}
      - {series: 'parallax_build_info{etcd_cluster="c", job="p", instance="a", version="1"}', values: '1x700 stale _ 1x1000 stale'}
      - {series: 'parallax_build_info{etcd_cluster="c", job="p", instance="a", version="2"}', values: '_x1704 1x490'}
      - {series: 'parallax_build_info{etcd_cluster="c", job="p", instance="b", version="1"}', values: '1x900 stale'}
      - {series: 'parallax_build_info{etcd_cluster="c", job="p", instance="c", version="2"}', values: '_x1000 1x1200'}
      - {series: 'parallax_shadow_quarantined_ranges{etcd_cluster="c", job="p", instance="a"}', values: '0x2200'}
      - {series: 'parallax_divergence_log_usable{etcd_cluster="c", job="p", instance="a"}', values: '1x2200'}
      - {series: 'parallax_divergence_log_durable{etcd_cluster="c", job="p", instance="a"}', values: '1x600 0 0 1x1590'}
      - {series: 'parallax_shadow_paused{etcd_cluster="c", job="p", instance="b"}', values: '0x900 stale'}
      - {series: 'parallax_members{etcd_cluster="c", job="p", instance="a", role="unasked"}', values: '0x1300 1x5 0x890'}
      - {series: 'parallax_member_unverified_age_seconds{etcd_cluster="c", job="p", instance="a", member="1"}', values: '2x2200'}
      - {series: 'parallax_member_unverified_age_seconds{etcd_cluster="c", job="p", instance="b", member="1"}', values: '0+60x900 stale'}
      - {series: 'parallax_member_unverified_age_seconds{etcd_cluster="c", job="p", instance="a", member="3"}', values: '2x1280 0+60x20 stale'}
      - {series: 'parallax_member_unverified_age_seconds{etcd_cluster="c", job="p", instance="a", member="4"}', values: '_x1310 0+60x10 2x880'}
      - {series: 'parallax_coverage{etcd_cluster="c", job="p", instance="a", rule="revision", member="1"}', values: '1x2200'}
      - {series: 'parallax_coverage{etcd_cluster="c", job="p", instance="a", rule="revision", member="3"}', values: '1x1290 0x10 stale'}
      - {series: 'parallax_coverage{etcd_cluster="c", job="p", instance="a", rule="lease", member="4"}', values: '_x1310 0x60 1x830'}
      - {series: 'parallax_coverage{etcd_cluster="c", job="p", instance="a", rule="membership", member="1"}', values: '0x2200'}
      - {series: 'parallax_alarm{etcd_cluster="c", job="p", instance="a", alarm="NOSPACE", member="1"}', values: '1x10 stale'}
      - {series: 'parallax_scrub_oldest_comparison_timestamp_seconds{etcd_cluster="c", job="p", instance="a"}', values: '0x2200'}
      - {series: 'parallax_shadow_paused{etcd_cluster="c", job="p", instance="a"}', values: '0x400 1x30 0x1770'}
      - {series: 'parallax_shadow_calls_total{etcd_cluster="c", job="p", instance="a", kind="read", outcome="sampled"}', values: '0+600x700 _ _ 0+600x1000 _ 0+600x490'}
      - {series: 'parallax_shadow_calls_total{etcd_cluster="c", job="p", instance="a", kind="read", outcome="busy"}', values: '0+5x700 _ _ 0+5x1000 _ 0+5x490'}
      - {series: 'parallax_shadow_dropped_total{etcd_cluster="c", job="p", instance="a", reason="verified"}', values: '0+500x700 _ _ 0+500x1000 _ 0+500x490'}
      - {series: 'parallax_shadow_dropped_total{etcd_cluster="c", job="p", instance="a", reason="queue"}', values: '0+10x700 _ _ 0+10x1000 _ 0+10x490'}
      - {series: 'parallax_shadow_dropped_total{etcd_cluster="c", job="p", instance="a", reason="panic"}', values: '0x2200'}
      - {series: 'parallax_shadow_checks_total{etcd_cluster="c", job="p", instance="a", kind="read", verdict="consistent", reason=""}', values: '0+100x700 _ _ 0+100x1000 _ 0+100x490'}
      - {series: 'parallax_shadow_checks_total{etcd_cluster="c", job="p", instance="a", kind="read", verdict="inconclusive", reason="over-budget"}', values: '0+5x700 _ _ 0+5x1000 _ 0+5x490'}
      - {series: 'parallax_shadow_checks_total{etcd_cluster="c", job="p", instance="a", kind="read", verdict="inconclusive", reason="unreachable"}', values: '0+5x800 0+3000x8 0+5x1380'}
      - {series: 'parallax_endpoint_unlisted_timestamp_seconds{etcd_cluster="c", job="p", instance="a", endpoint="x", reason="silent"}', values: '0x900 5400 0x1299'}
      - {series: 'parallax_endpoint_unlisted_timestamp_seconds{etcd_cluster="c", job="p", instance="a", endpoint="x", reason="behind"}', values: '0x100 6000x1299'}
      - {series: 'parallax_endpoint_unlisted_timestamp_seconds{etcd_cluster="c", job="p", instance="c", endpoint="y", reason="unasked"}', values: '_x1000 60000x1200'}
      - {series: 'parallax_proxy_connections_refused_total{etcd_cluster="c", job="p", instance="a", reason="no-member"}', values: '0x900 4x1299'}
      - {series: 'parallax_proxy_connections_refused_total{etcd_cluster="c", job="p", instance="a", reason="silent"}', values: '0+6x2200'}
      - {series: 'parallax_proxy_tap_ended_total{etcd_cluster="c", job="p", instance="a", reason="not-http2"}', values: '0+9x2200'}
      - {series: 'parallax_proxy_tap_ended_total{etcd_cluster="c", job="p", instance="a", reason="protocol"}', values: '_x300 1x400 _x10 1x1490'}
      - {series: 'parallax_tls_certificate_expiry_timestamp_seconds{etcd_cluster="c", job="p", instance="a", role="listener"}', values: '1400000x1500 3000000x700'}
    promql_expr_test:
      - {expr: 'count_over_time(ALERTS{alertstate="firing"}[2d])', eval_time: 36h, exp_samples: []}
      # The rules had something to say no to, and what begins anew makes no leap.
      - expr: round(min_over_time(instance:parallax_shadow_missed:ratio_rate15m[2d:1m]), 0.001) == round(max_over_time(instance:parallax_shadow_missed:ratio_rate15m[2d:1m]), 0.001)
        eval_time: 36h
        exp_samples: [{labels: '{etcd_cluster="c", job="p", instance="a"}', value: 0.025}]

  # Without --cluster-name the label `etcd_cluster` is the id of the cluster.
  - name: members differ
    interval: 1m
    input_series:
      - {series: 'parallax_build_info{job="p", instance="a"}', values: '1x120'}
      # a finds one key, b three; b is restarted without --data-dir at 30 m: it finds them again at 36 m. All is mended at 60 m. Another member differs in a lease.
      - {series: 'parallax_incident_differences{etcd_cluster="c1", job="p", instance="a", member="1", name="etcd-1", what="missing"}', values: '_x10 1x49 stale'}
      - {series: 'parallax_incident_differences{etcd_cluster="c1", job="p", instance="b", member="1", name="etcd-1", what="missing"}', values: '_x20 2x9 stale _x5 2x23 stale'}
      - {series: 'parallax_incident_differences{etcd_cluster="c1", job="p", instance="b", member="1", name="etcd-1", what="different"}', values: '_x20 1x9 stale _x5 1x23 stale'}
      - {series: 'parallax_incident_differences{etcd_cluster="c1", job="p", instance="b", member="1", name="etcd-1", what="revision_gap"}', values: '_x20 -7x9 stale _x5 -7x23 stale'}
      - {series: 'parallax_incident_differences{etcd_cluster="c1", job="p", instance="a", member="2", name="etcd-2", what="leases"}', values: '_x80 3x20 stale'}
      - {series: 'parallax_incident_differences{etcd_cluster="c1", job="p", instance="a", what="missing"}', values: '_x200 2000000x20 stale'}
    alert_rule_test:
      - {alertname: ParallaxMembersDiffer, eval_time: 9m, exp_alerts: []}
      - alertname: ParallaxMembersDiffer # the first page has the number
        eval_time: 10m
        exp_alerts:
          - exp_labels: {etcd_cluster: c1, job: p, member: "1", name: etcd-1, severity: critical}
            exp_annotations:
              summary: Member etcd-1 of the etcd cluster c1 differs from the others in at least 1 key.
              description: &differs >-
                A quorum of the members agrees, and etcd-1 (1) holds other data.
                The damage may grow with every write, and no restart mends it. `parallax diagnose` leads through the repair. Which keys, and with which flags to run it: the page of Parallax.
              runbook_url: https://github.com/etcd-parallax/parallax/blob/main/docs/runbook.md#differs
      - alertname: ParallaxMembersDiffer # one alert of two Parallaxes
        eval_time: 40m
        exp_alerts:
          - exp_labels: {etcd_cluster: c1, job: p, member: "1", name: etcd-1, severity: critical}
            exp_annotations:
              summary: Member etcd-1 of the etcd cluster c1 differs from the others in at least 3 keys.
              description: *differs
              runbook_url: https://github.com/etcd-parallax/parallax/blob/main/docs/runbook.md#differs
      - {alertname: ParallaxMembersDiffer, eval_time: 75m, exp_alerts: []}
      - alertname: ParallaxMembersDiffer # in leases alone
        eval_time: 90m
        exp_alerts:
          - exp_labels: {etcd_cluster: c1, job: p, member: "2", name: etcd-2, severity: critical}
            exp_annotations:
              runbook_url: https://github.com/etcd-parallax/parallax/blob/main/docs/runbook.md#differs
              summary: Member etcd-2 of the etcd cluster c1 differs from the others in revisions, leases or lists; no key yet.
              description: >-
                A quorum of the members agrees, and etcd-2 (2) holds other data.
                The damage may grow with every write, and no restart mends it. `parallax diagnose` leads through the repair. Which keys, and with which flags to run it: the page of Parallax.
      - {alertname: ParallaxNobodyNamed, eval_time: 100m, exp_alerts: []}
      - alertname: ParallaxNobodyNamed
        eval_time: 205m
        exp_alerts:
          - exp_labels: {etcd_cluster: c1, job: p, severity: critical}
            exp_annotations:
              summary: Members of the etcd cluster c1 differ in at least 2000000 keys. It cannot be told which member is wrong, so replace none yet.
              description: >-
                Members hold different data, and no side of them has a quorum that agrees: one is away, or most differ. So it is open who is off. Do not start
                one that is down: its file may say who is right. `parallax diagnose` leads through the repair. Which keys, and with which flags to run it: the page of Parallax.
              runbook_url: https://github.com/etcd-parallax/parallax/blob/main/docs/runbook.md#differs
    promql_expr_test:
      # The restart did not end it: it fires without a gap from 10 m to 70 m.
      - {expr: 'count_over_time(ALERTS{alertname="ParallaxMembersDiffer", alertstate="firing", name="etcd-1"}[2h])', eval_time: 2h, exp_samples: [{labels: '{alertname="ParallaxMembersDiffer", alertstate="firing", etcd_cluster="c1", job="p", member="1", name="etcd-1", severity="critical"}', value: 60}]}
      - {expr: 'ALERTS{alertname="ParallaxMembersDiffer", alertstate="firing"}', eval_time: 90m, exp_samples: [{labels: 'ALERTS{alertname="ParallaxMembersDiffer", alertstate="firing", etcd_cluster="c1", job="p", member="2", name="etcd-2", severity="critical"}', value: 1}]}
      - {expr: 'ALERTS{alertname="ParallaxNobodyNamed", alertstate="firing"}', eval_time: 205m, exp_samples: [{labels: 'ALERTS{alertname="ParallaxNobodyNamed", alertstate="firing", etcd_cluster="c1", job="p", severity="critical"}', value: 1}]}

  - name: etcd raises the alarm CORRUPT, and it is disarmed
    interval: 1m
    input_series:
      - {series: 'parallax_build_info{job="p", instance="a"}', values: '1x6000'}
      - {series: 'parallax_alarm{job="p", instance="a", alarm="CORRUPT", member="8e9e05c52164694d"}', values: '_x10 1x20 stale'}
      - {series: 'parallax_alarm{job="p", instance="a", alarm="NOSPACE", member="1"}', values: '1x100'}
    promql_expr_test:
      - {expr: 'ALERTS{alertname="ParallaxCorruptAlarm", alertstate="firing"}', eval_time: 9m, exp_samples: []}
      - {expr: 'ALERTS{alertname="ParallaxCorruptAlarm", alertstate="firing"}', eval_time: 10m, exp_samples: [{labels: 'ALERTS{alertname="ParallaxCorruptAlarm", alertstate="firing", job="p", member="8e9e05c52164694d", severity="critical"}', value: 1}]}
      - {expr: 'ALERTS{alertname="ParallaxCorruptAlarm", alertstate="firing"}', eval_time: 35m, exp_samples: []}

  - name: clients read, and one member is not verified by any Parallax; it is removed
    interval: 1m
    input_series:
      - {series: 'parallax_shadow_paused{job="p", instance="a"}', values: '0x500'}
      - {series: 'parallax_shadow_paused{job="p", instance="b"}', values: '0x500'}
      - {series: 'parallax_build_info{job="p", instance="a"}', values: '1x6000'}
      - {series: 'parallax_shadow_checks_total{job="p", instance="a", verdict="consistent"}', values: '0+10x500'}
      - {series: 'parallax_member_unverified_age_seconds{job="p", instance="a", member="1"}', values: '1x500'}
      - {series: 'parallax_member_unverified_age_seconds{job="p", instance="a", member="2"}', values: '0+60x200 stale'}
      - {series: 'parallax_member_unverified_age_seconds{job="p", instance="b", member="2"}', values: '0+60x200 stale'}
      - {series: 'parallax_member_unverified_age_seconds{job="p", instance="a", member="3"}', values: '0+60x500'}
      - {series: 'parallax_member_unverified_age_seconds{job="p", instance="b", member="3"}', values: '1x500'}
    promql_expr_test:
      - {expr: 'ALERTS{alertname="ParallaxMemberNotVerified", alertstate="firing"}', eval_time: 64m, exp_samples: []}
      - {expr: 'ALERTS{alertname="ParallaxMemberNotVerified", alertstate="firing"}', eval_time: 67m, exp_samples: [{labels: 'ALERTS{alertname="ParallaxMemberNotVerified", alertstate="firing", job="p", member="2", severity="warning"}', value: 1}]}
      - {expr: 'ALERTS{alertname="ParallaxMemberNotVerified", alertstate="firing"}', eval_time: 210m, exp_samples: []}

  - name: a member that no Parallax has a way to
    interval: 1m
    input_series:
      - {series: 'parallax_shadow_paused{job="p", instance="a"}', values: '0x500'}
      - {series: 'parallax_shadow_paused{job="p", instance="b"}', values: '0x500'}
      - {series: 'parallax_build_info{job="p", instance="a"}', values: '1x6000'}
      - {series: 'parallax_members{job="p", instance="a", role="unasked"}', values: '0x4 1x60 0x60'}
      - {series: 'parallax_members{job="p", instance="b", role="unasked"}', values: '2x100 0x24'}
      - {series: 'parallax_members{etcd_cluster="healthy", job="p", instance="c", role="unasked"}', values: '0x124'} # says nothing of the others
      - {series: 'parallax_shadow_paused{etcd_cluster="healthy", job="p", instance="c"}', values: '0x124'}
    promql_expr_test:
      - {expr: 'ALERTS{alertname="ParallaxMemberNotAsked", alertstate="firing"}', eval_time: 19m, exp_samples: []}
      - {expr: 'ALERTS{alertname="ParallaxMemberNotAsked", alertstate="firing"}', eval_time: 21m, exp_samples: [{labels: 'ALERTS{alertname="ParallaxMemberNotAsked", alertstate="firing", job="p", severity="warning"}', value: 1}]}
      - {expr: 'ALERTS{alertname="ParallaxMemberNotAsked", alertstate="firing"}', eval_time: 70m, exp_samples: []}

  - name: a permission is taken away, and given back
    interval: 1m
    input_series:
      - {series: 'parallax_build_info{job="p", instance="a"}', values: '1x6000'}
      - {series: 'parallax_coverage{job="p", instance="a", rule="lease", member="1"}', values: '1x60 0x60 1x60'}
      - {series: 'parallax_coverage{job="p", instance="a", rule="lease", member="2"}', values: '0x180'}
    promql_expr_test:
      - {expr: 'ALERTS{alertname="ParallaxCoverageFell", alertstate="firing"}', eval_time: 70m, exp_samples: []}
      - {expr: 'ALERTS{alertname="ParallaxCoverageFell", alertstate="firing"}', eval_time: 77m, exp_samples: [{labels: 'ALERTS{alertname="ParallaxCoverageFell", alertstate="firing", job="p", member="1", rule="lease", severity="warning"}', value: 1}]}
      - {expr: 'ALERTS{alertname="ParallaxCoverageFell", alertstate="firing"}', eval_time: 122m, exp_samples: []}

  - name: a member is away, and a restart in between changes nothing
    interval: 1m
    input_series:
      - {series: 'parallax_build_info{job="p", instance="a"}', values: '1x6000'}
      - {series: 'parallax_shadow_checks_total{job="p", instance="a", verdict="consistent", reason=""}', values: '0+100x20 2000x39 0x60'}
      - {series: 'parallax_shadow_checks_total{job="p", instance="a", verdict="inconclusive", reason="unreachable"}', values: '0+1x20 100+100x39 0+100x60'}
      - {series: 'parallax_shadow_checks_total{job="p", instance="a", verdict="inconclusive", reason="timeout"}', values: '0+1x20 30+30x39 0+30x60'}
    promql_expr_test:
      - {expr: 'ALERTS{alertname="ParallaxInconclusive", alertstate="firing"}', eval_time: 50m, exp_samples: []}
      - {expr: 'ALERTS{alertname="ParallaxInconclusive", alertstate="firing"}', eval_time: 70m, exp_samples: [{labels: 'ALERTS{alertname="ParallaxInconclusive", alertstate="firing", job="p", instance="a", severity="warning"}', value: 1}]}
      - {expr: 'ALERTS{alertname="ParallaxInconclusive", alertstate="firing"}', eval_time: 90m, exp_samples: [{labels: 'ALERTS{alertname="ParallaxInconclusive", alertstate="firing", job="p", instance="a", severity="warning"}', value: 1}]}

  - name: a pause that was forgotten
    interval: 1m
    input_series:
      - {series: 'parallax_build_info{job="p", instance="a"}', values: '1x6000'}
      - {series: 'parallax_shadow_paused{job="p", instance="a"}', values: '0x9 1x90 0x20'}
    promql_expr_test:
      - {expr: 'ALERTS{alertname="ParallaxPaused", alertstate="firing"}', eval_time: 69m, exp_samples: []}
      - {expr: 'ALERTS{alertname="ParallaxPaused", alertstate="firing"}', eval_time: 71m, exp_samples: [{labels: 'ALERTS{alertname="ParallaxPaused", alertstate="firing", job="p", instance="a", severity="warning"}', value: 1}]}
      - {expr: 'ALERTS{alertname="ParallaxPaused", alertstate="firing"}', eval_time: 105m, exp_samples: []}

  - name: a member is lost while it is read
    interval: 1m
    input_series:
      - {series: 'parallax_build_info{job="p", instance="a"}', values: '1x6000'}
      - {series: 'parallax_shadow_quarantined_ranges{job="p", instance="a"}', values: '0x9 1x9 0x20'}
    promql_expr_test:
      - {expr: 'ALERTS{alertname="ParallaxRangeQuarantined", alertstate="firing"}', eval_time: 9m, exp_samples: []}
      - {expr: 'ALERTS{alertname="ParallaxRangeQuarantined", alertstate="firing"}', eval_time: 12m, exp_samples: [{labels: 'ALERTS{alertname="ParallaxRangeQuarantined", alertstate="firing", job="p", instance="a", severity="warning"}', value: 1}]}
      - {expr: 'ALERTS{alertname="ParallaxRangeQuarantined", alertstate="firing"}', eval_time: 25m, exp_samples: []}

  - name: more calls than can be checked, across a restart
    interval: 1m
    input_series:
      - {series: 'parallax_build_info{job="p", instance="a"}', values: '1x6000'}
      - {series: 'parallax_shadow_calls_total{job="p", instance="a", kind="read", outcome="sampled"}', values: '0+6000x60 0+6000x60 0+60x60'}
      - {series: 'parallax_shadow_calls_total{job="p", instance="a", kind="read", outcome="busy"}', values: '0x20 0+300x39 0+300x60 0x60'}
      - {series: 'parallax_shadow_dropped_total{job="p", instance="a", reason="queue"}', values: '0x20 0+200x39 0+200x60 0x60'}
      - {series: 'parallax_shadow_dropped_total{job="p", instance="a", reason="verified"}', values: '0+5000x60 0+5000x60 0+50x60'}
    promql_expr_test:
      - {expr: 'ALERTS{alertname="ParallaxShadowDrops", alertstate="firing"}', eval_time: 30m, exp_samples: []}
      - {expr: 'ALERTS{alertname="ParallaxShadowDrops", alertstate="firing"}', eval_time: 55m, exp_samples: [{labels: 'ALERTS{alertname="ParallaxShadowDrops", alertstate="firing", job="p", instance="a", severity="warning"}', value: 1}]}
      - {expr: 'ALERTS{alertname="ParallaxShadowDrops", alertstate="firing"}', eval_time: 90m, exp_samples: [{labels: 'ALERTS{alertname="ParallaxShadowDrops", alertstate="firing", job="p", instance="a", severity="warning"}', value: 1}]}
      - {expr: 'ALERTS{alertname="ParallaxShadowDrops", alertstate="firing"}', eval_time: 150m, exp_samples: []}

  - name: the budget is spent
    interval: 1m
    input_series:
      - {series: 'parallax_build_info{job="p", instance="a"}', values: '1x6000'}
      - {series: 'parallax_shadow_checks_total{job="p", instance="a", verdict="consistent", reason=""}', values: '0+100x120'}
      - {series: 'parallax_shadow_checks_total{job="p", instance="a", verdict="inconclusive", reason="over-budget"}', values: '0x20 20+20x60 1220x60'}
    promql_expr_test:
      - {expr: 'ALERTS{alertname="ParallaxBudgetExhausted", alertstate="firing"}', eval_time: 45m, exp_samples: []}
      - {expr: 'ALERTS{alertname="ParallaxBudgetExhausted", alertstate="firing"}', eval_time: 65m, exp_samples: [{labels: 'ALERTS{alertname="ParallaxBudgetExhausted", alertstate="firing", job="p", instance="a", severity="warning"}', value: 1}]}
      - {expr: 'ALERTS{alertname="ParallaxBudgetExhausted", alertstate="firing"}', eval_time: 110m, exp_samples: []}

  - name: the data directory and the divergence log cannot be used, and a restart finds them usable
    interval: 1m
    input_series:
      - {series: 'parallax_build_info{job="p", instance="a"}', values: '1x6000'}
      - {series: 'parallax_divergence_log_durable{job="p", instance="a"}', values: '1x9 0x20 1x20'}
      - {series: 'parallax_divergence_log_usable{job="p", instance="a"}', values: '1x9 0x20 1x20'}
    promql_expr_test:
      - {expr: 'ALERTS{alertname="ParallaxDivergenceLogNotDurable", alertstate="firing"}', eval_time: 14m, exp_samples: []}
      - {expr: 'ALERTS{alertname="ParallaxDivergenceLogNotDurable", alertstate="firing"}', eval_time: 15m, exp_samples: [{labels: 'ALERTS{alertname="ParallaxDivergenceLogNotDurable", alertstate="firing", job="p", instance="a", severity="warning"}', value: 1}]}
      - {expr: 'ALERTS{alertname="ParallaxDivergenceLogNotDurable", alertstate="firing"}', eval_time: 35m, exp_samples: []}
      - {expr: 'ALERTS{alertname="ParallaxDivergenceLogUnwritable", alertstate="firing"}', eval_time: 14m, exp_samples: []}
      - {expr: 'ALERTS{alertname="ParallaxDivergenceLogUnwritable", alertstate="firing"}', eval_time: 15m, exp_samples: [{labels: 'ALERTS{alertname="ParallaxDivergenceLogUnwritable", alertstate="firing", job="p", instance="a", severity="warning"}', value: 1}]}
      - {expr: 'ALERTS{alertname="ParallaxDivergenceLogUnwritable", alertstate="firing"}', eval_time: 35m, exp_samples: []}

  - name: one Parallax is down, another is restarted, and a third is gone with its node
    interval: 1m
    input_series:
      - {series: 'up{job="p", instance="a"}', values: '1x9 0x60'}
      - {series: 'parallax_build_info{job="p", instance="a"}', values: '1x9 stale'}
      - {series: 'up{job="p", instance="b"}', values: '1x20 0x3 1x60'}
      - {series: 'parallax_build_info{job="p", instance="b"}', values: '1x20 stale _x2 1x60'}
      - {series: 'up{job="p", instance="c"}', values: '1x20 stale'}
      - {series: 'parallax_build_info{job="p", instance="c"}', values: '1x20 stale'}
      - {series: 'up{job="other", instance="o"}', values: '0x60'}
    promql_expr_test:
      - {expr: 'ALERTS{alertname="ParallaxDown", alertstate="firing"}', eval_time: 14m, exp_samples: []}
      - {expr: 'ALERTS{alertname="ParallaxDown", alertstate="firing"}', eval_time: 15m, exp_samples: [{labels: 'ALERTS{alertname="ParallaxDown", alertstate="firing", job="p", instance="a", severity="critical"}', value: 1}]}
      - {expr: 'ALERTS{alertname="ParallaxDown", alertstate="firing"}', eval_time: 50m, exp_samples: [{labels: 'ALERTS{alertname="ParallaxDown", alertstate="firing", job="p", instance="a", severity="critical"}', value: 1}]}
      - {expr: 'ALERTS{alertname="ParallaxAbsent", alertstate="firing"}', eval_time: 50m, exp_samples: []}

  - name: no Parallax is left
    interval: 1m
    input_series:
      - {series: 'parallax_build_info{job="p", instance="a"}', values: '1x9 stale'}
      - {series: 'up{job="other", instance="o"}', values: '1x60'}
    promql_expr_test:
      - {expr: 'ALERTS{alertname="ParallaxAbsent", alertstate="firing"}', eval_time: 19m, exp_samples: []}
      - {expr: 'ALERTS{alertname="ParallaxAbsent", alertstate="firing"}', eval_time: 20m, exp_samples: [{labels: 'ALERTS{alertname="ParallaxAbsent", alertstate="firing", severity="critical"}', value: 1}]}

  - name: no member is fit for clients, and they are refused
    interval: 1m
    input_series:
      - {series: 'parallax_build_info{job="p", instance="a"}', values: '1x6000'}
      - {series: 'parallax_endpoint_unlisted_timestamp_seconds{job="p", instance="a", endpoint="x", reason="silent"}', values: '0x9 600x40 0x20'}
      - {series: 'parallax_endpoint_unlisted_timestamp_seconds{job="p", instance="a", endpoint="x", reason="leaderless"}', values: '0x70'}
      - {series: 'parallax_endpoint_unlisted_timestamp_seconds{job="p", instance="a", endpoint="y", reason="learner"}', values: '1x70'}
      - {series: 'parallax_endpoint_unlisted_timestamp_seconds{job="p", instance="a", endpoint="y", reason="silent"}', values: '0x70'}
      - {series: 'parallax_proxy_connections_refused_total{job="p", instance="a", reason="no-member"}', values: '0x9 0+5x20 100x50'}
      - {series: 'parallax_proxy_connections_refused_total{job="p", instance="a", reason="silent"}', values: '0+5x70'}
    promql_expr_test:
      - {expr: 'ALERTS{alertname="ParallaxNoMember", alertstate="firing"}', eval_time: 11m, exp_samples: []}
      - {expr: 'ALERTS{alertname="ParallaxNoMember", alertstate="firing"}', eval_time: 12m, exp_samples: [{labels: 'ALERTS{alertname="ParallaxNoMember", alertstate="firing", job="p", instance="a", severity="critical"}', value: 1}]}
      - {expr: 'ALERTS{alertname="ParallaxNoMember", alertstate="firing"}', eval_time: 55m, exp_samples: []}
      - {expr: 'ALERTS{alertname="ParallaxClientsRefused", alertstate="firing"}', eval_time: 20m, exp_samples: []}
      - {expr: 'ALERTS{alertname="ParallaxClientsRefused", alertstate="firing"}', eval_time: 22m, exp_samples: [{labels: 'ALERTS{alertname="ParallaxClientsRefused", alertstate="firing", job="p", instance="a", reason="no-member", severity="warning"}', value: 1}]}
      - {expr: 'ALERTS{alertname="ParallaxClientsRefused", alertstate="firing"}', eval_time: 50m, exp_samples: []}

  - name: more and more taps end, and some are nothing to speak of
    interval: 1m
    input_series:
      - {series: 'parallax_build_info{job="p", instance="a"}', values: '1x6000'}
      - {series: 'parallax_proxy_tap_ended_total{job="p", instance="a", reason="hpack"}', values: '_x10 1+1x60'}
      - {series: 'parallax_proxy_tap_ended_total{job="p", instance="a", reason="not-http2"}', values: '0+100x70'}
      - {series: 'parallax_proxy_tap_ended_total{job="p", instance="b", reason="hpack"}', values: '0x30 3x40'}
    promql_expr_test:
      - {expr: 'ALERTS{alertname="ParallaxTapsEnd", alertstate="firing"}', eval_time: 14m, exp_samples: []}
      - {expr: 'ALERTS{alertname="ParallaxTapsEnd", alertstate="firing"}', eval_time: 20m, exp_samples: [{labels: 'ALERTS{alertname="ParallaxTapsEnd", alertstate="firing", job="p", instance="a", severity="warning"}', value: 1}]}

  - name: a panic (parallax_shadow_dropped_total)
    interval: 1m
    input_series:
      - {series: 'parallax_build_info{job="p", instance="a"}', values: '1x6000'}
      - {series: 'parallax_shadow_dropped_total{job="p", instance="a", reason="panic"}', values: '0x9 1x120'}
      - {series: 'parallax_shadow_dropped_total{job="p", instance="a", reason="queue"}', values: '0+1x120'}
    promql_expr_test:
      - {expr: 'ALERTS{alertname="ParallaxFault", alertstate="firing"}', eval_time: 9m, exp_samples: []}
      - {expr: 'ALERTS{alertname="ParallaxFault", alertstate="firing"}', eval_time: 12m, exp_samples: [{labels: 'ALERTS{alertname="ParallaxFault", alertstate="firing", job="p", instance="a", severity="warning"}', value: 1}]}
      - {expr: 'ALERTS{alertname="ParallaxFault", alertstate="firing"}', eval_time: 80m, exp_samples: []}

  - name: the first of its kind (parallax_proxy_tap_ended_total)
    interval: 1m
    input_series:
      - {series: 'parallax_build_info{job="p", instance="a"}', values: '1x6000'}
      - {series: 'parallax_proxy_tap_ended_total{job="p", instance="a", reason="panic"}', values: '_x10 1x120 2x60'}
    promql_expr_test:
      - {expr: 'ALERTS{alertname="ParallaxFault", alertstate="firing"}', eval_time: 9m, exp_samples: []}
      - {expr: 'ALERTS{alertname="ParallaxFault", alertstate="firing"}', eval_time: 10m, exp_samples: [{labels: 'ALERTS{alertname="ParallaxFault", alertstate="firing", job="p", instance="a", severity="warning"}', value: 1}]}
      - {expr: 'ALERTS{alertname="ParallaxFault", alertstate="firing"}', eval_time: 80m, exp_samples: []}
      - {expr: 'ALERTS{alertname="ParallaxFault", alertstate="firing"}', eval_time: 135m, exp_samples: [{labels: 'ALERTS{alertname="ParallaxFault", alertstate="firing", job="p", instance="a", severity="warning"}', value: 1}]}

  - name: a certificate has two days left
    interval: 1m
    input_series:
      - {series: 'parallax_build_info{job="p", instance="a"}', values: '1x6000'}
      - {series: 'parallax_tls_certificate_expiry_timestamp_seconds{job="p", instance="a", role="admin"}', values: '200000x100'}
    promql_expr_test:
      - {expr: 'ALERTS{alertname="ParallaxCertificateExpires", alertstate="firing"}', eval_time: 10m, exp_samples: []}
      - {expr: 'ALERTS{alertname="ParallaxCertificateExpiresSoon", alertstate="firing"}', eval_time: 10m, exp_samples: [{labels: 'ALERTS{alertname="ParallaxCertificateExpiresSoon", alertstate="firing", job="p", instance="a", role="admin", severity="critical"}', value: 1}]}
