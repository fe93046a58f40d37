# Unit tests for the rules in parallax.rules.yaml that take days to fire.
rule_files: [parallax.rules.yaml]
evaluation_interval: 10m

tests:
  - name: A healthy cluster raises no alerts
    interval: 10m
    input_series:
      - series: 'up{job="p", instance="a"}'
        values: '1x600'
      - series: 'parallax_build_info{etcd_cluster="c", job="p", instance="a"}'
        values: '1x600'
      - series: 'parallax_member_divergent{etcd_cluster="c", job="p", instance="a", member_id="2", member_name="m2"}'
        values: '0x600'
      - series: 'parallax_divergence_without_majority{etcd_cluster="c", job="p", instance="a"}'
        values: '0x600'
      - series: 'parallax_shadow_paused{etcd_cluster="c", job="p", instance="a"}'
        values: '0x600'
      - series: 'parallax_member_up{etcd_cluster="c", job="p", instance="a", member_id="2"}'
        values: '1x600'
      - series: 'parallax_unmonitored_members{etcd_cluster="c", job="p", instance="a"}'
        values: '0x600'
      - series: 'parallax_shadow_comparisons_total{etcd_cluster="c", job="p", instance="a", verdict="consistent"}'
        values: '0+100x600'
      - series: 'parallax_member_unverified_since_timestamp_seconds{etcd_cluster="c", job="p", instance="a", member_id="2"}'
        values: '0+600x600'
      - series: 'parallax_scan_oldest_comparison_timestamp_seconds{etcd_cluster="c", job="p", instance="a"}'
        values: '-172800+600x600'
      - series: 'parallax_endpoint_excluded_since_timestamp_seconds{etcd_cluster="c", job="p", instance="a", etcd_endpoint="e1", reason="unhealthy"}'
        values: '0x600'
      - series: 'parallax_proxy_connections_rejected_total{etcd_cluster="c", job="p", instance="a", reason="connection_limit"}'
        values: '3x600'
      - series: 'parallax_proxy_connections{etcd_cluster="c", job="p", instance="a"}'
        values: '5x600'
      - series: 'parallax_proxy_member_connections{etcd_cluster="c", job="p", instance="a", etcd_endpoint="e1", tap="disabled"}'
        values: '0x600'
      - series: 'parallax_majority_responses_total{etcd_cluster="c", job="p", instance="a", reason="none", result="protected"}'
        values: '0+100x600'
      - series: 'parallax_monitor_member_covered{etcd_cluster="c", job="p", instance="a", comparison="lease", member_id="2"}'
        values: '1x600'
      - series: 'parallax_shadow_samples_dropped_total{etcd_cluster="c", job="p", instance="a", reason="panic"}'
        values: '0x600'
      - series: 'parallax_moved_endpoints{etcd_cluster="c", job="p", instance="a"}'
        values: '0x600'
      - series: 'parallax_divergence_log_writable{etcd_cluster="c", job="p", instance="a"}'
        values: '1x600'
      - series: 'parallax_state_dir_writable{etcd_cluster="c", job="p", instance="a"}'
        values: '1x600'
      - series: 'parallax_tls_certificate_expiry_timestamp_seconds{etcd_cluster="c", job="p", instance="a", role="etcd_client", type="leaf"}'
        values: '9000000x600'
    promql_expr_test:
      - expr: 'count_over_time(ALERTS{alertstate="firing"}[4d])'
        eval_time: 4d
        exp_samples: []

  - name: In an idle cluster, a member is stale after two days
    interval: 10m
    input_series:
      - series: 'parallax_shadow_paused{etcd_cluster="c", cluster="c", job="p", instance="a"}'
        values: '0x600'
      - series: 'parallax_member_up{etcd_cluster="c", cluster="c", job="p", instance="a", member_id="1"}'
        values: '1x600'
      - series: 'parallax_member_unverified_since_timestamp_seconds{etcd_cluster="c", cluster="c", job="p", instance="a", member_id="1"}'
        values: '0x600'
    promql_expr_test:
      - expr: 'ALERTS{alertname="ParallaxVerificationStale", alertstate="firing"}'
        eval_time: 2d
        exp_samples: []
      - expr: 'ALERTS{alertname="ParallaxVerificationStale", alertstate="firing"}'
        eval_time: 49h
        exp_samples:
          - labels: 'ALERTS{alertname="ParallaxVerificationStale", alertstate="firing", etcd_cluster="c", cluster="c", job="p", severity="warning"}'
            value: 1

  - name: A scan is overdue after three days, unless it is merely slow
    interval: 10m
    input_series:
      - series: 'parallax_scan_oldest_comparison_timestamp_seconds{etcd_cluster="slow", cluster="slow", job="p", instance="a"}'
        values: '0x600'
      - series: 'parallax_member_response_bytes_total{etcd_cluster="slow", cluster="slow", job="p", instance="a", member_id="1", component="scan"}'
        values: '0+157286400x600'
      - series: 'parallax_scan_oldest_comparison_timestamp_seconds{etcd_cluster="stuck", cluster="stuck", job="p", instance="a"}'
        values: '0x600'
      - series: 'parallax_member_response_bytes_total{etcd_cluster="stuck", cluster="stuck", job="p", instance="a", member_id="1", component="scan"}'
        values: '9x600'
      - series: 'parallax_scan_oldest_comparison_timestamp_seconds{etcd_cluster="partial", cluster="partial", job="p", instance="a"}'
        values: '0x600'
      - series: 'parallax_member_response_bytes_total{etcd_cluster="partial", cluster="partial", job="p", instance="a", member_id="1", component="scan"}'
        values: '0+9000x600'
      - series: 'parallax_scan_passes_total{etcd_cluster="partial", cluster="partial", job="p", instance="a", result="partial"}'
        values: '0+1x600'
    promql_expr_test:
      - expr: 'ALERTS{alertname="ParallaxVerificationStale", alertstate="firing"}'
        eval_time: 3d
        exp_samples: []
      - expr: 'ALERTS{alertname="ParallaxVerificationStale", alertstate="firing"}'
        eval_time: 73h
        exp_samples:
          - labels: 'ALERTS{alertname="ParallaxVerificationStale", alertstate="firing", etcd_cluster="stuck", cluster="stuck", job="p", severity="warning"}'
            value: 1
          - labels: 'ALERTS{alertname="ParallaxVerificationStale", alertstate="firing", etcd_cluster="partial", cluster="partial", job="p", severity="warning"}'
            value: 1

  - name: Instances with --shadow=false do not report unverified members
    interval: 10m
    input_series:
      - series: 'parallax_build_info{etcd_cluster="c", job="p", instance="a"}'
        values: '1x600'
      - series: 'parallax_member_unverified_since_timestamp_seconds{etcd_cluster="c", job="p", instance="a", member_id="1"}'
        values: '0x600'
      - series: 'parallax_unmonitored_members{etcd_cluster="c", job="p", instance="a"}'
        values: '2x600'
    promql_expr_test:
      - expr: 'count_over_time(ALERTS{alertstate="firing"}[4d])'
        eval_time: 4d
        exp_samples: []

  - name: An expiring certificate is a warning, becomes critical, and resolves when it is renewed
    interval: 10m
    input_series:
      - series: 'parallax_tls_certificate_expiry_timestamp_seconds{etcd_cluster="c", job="p", instance="a", role="listener", type="leaf"}'
        values: '1300000x1800 9000000x20'
      - series: 'parallax_tls_certificate_expiry_timestamp_seconds{etcd_cluster="c", job="p", instance="a", role="etcd_client", type="ca"}'
        values: '-60x1 9000000x1820'
    promql_expr_test:
      - expr: 'ALERTS{alertname="ParallaxCertificateExpiring", alertstate="firing"}'
        eval_time: 20h
        exp_samples: []
      - expr: 'ALERTS{alertname="ParallaxCertificateExpiring", alertstate="firing"}'
        eval_time: 26h
        exp_samples:
          - labels: 'ALERTS{alertname="ParallaxCertificateExpiring", alertstate="firing", etcd_cluster="c", job="p", instance="a", role="listener", type="leaf", severity="warning"}'
            value: 1
      - expr: 'ALERTS{alertname="ParallaxCertificateExpiring", alertstate="firing"}'
        eval_time: 290h
        exp_samples:
          - labels: 'ALERTS{alertname="ParallaxCertificateExpiring", alertstate="firing", etcd_cluster="c", job="p", instance="a", role="listener", type="leaf", severity="critical"}'
            value: 1
      - expr: 'ALERTS{alertname="ParallaxCertificateExpiring", alertstate="firing"}'
        eval_time: 301h
        exp_samples: []
    alert_rule_test:
      - alertname: ParallaxCertificateExpiring
        eval_time: 10m
        exp_alerts:
          - exp_labels: {etcd_cluster: "c", job: "p", instance: "a", role: "etcd_client", type: "ca", severity: "critical"}
            exp_annotations:
              summary: A TLS certificate of Parallax instance a has expired or expires in less than 3 days.
              description: >-
                The etcd_client CA certificate has expired. New connections fail with an expired certificate. Replace the
                file with a renewed certificate now. Parallax loads it without a restart.
              runbook_url: https://github.com/etcd-parallax/parallax/blob/main/docs/runbook.md#certificates

  - name: The alert for a member's server certificate names the cluster instead of Parallax
    interval: 10m
    input_series:
      - series: 'parallax_tls_certificate_expiry_timestamp_seconds{etcd_cluster="c", job="p", instance="a", role="etcd", type="leaf"}'
        values: '345600x300'
    alert_rule_test:
      - alertname: ParallaxCertificateExpiring
        eval_time: 1h
        exp_alerts:
          - exp_labels: {etcd_cluster: "c", job: "p", instance: "a", role: "etcd", type: "leaf", severity: "warning"}
            exp_annotations:
              summary: A TLS certificate of etcd cluster c expires in less than 14 days.
              description: >-
                The etcd certificate expires in 3d 23h 0m 0s. Replace the file with a renewed certificate. This is a
                member's server certificate. Run "parallax status -o json" on a to see which member.
              runbook_url: https://github.com/etcd-parallax/parallax/blob/main/docs/runbook.md#certificates
      - alertname: ParallaxCertificateExpiring
        eval_time: 2d
        exp_alerts:
          - exp_labels: {etcd_cluster: "c", job: "p", instance: "a", role: "etcd", type: "leaf", severity: "critical"}
            exp_annotations:
              summary: A TLS certificate of etcd cluster c has expired or expires in less than 3 days.
              description: >-
                The etcd certificate expires in 2d 0h 0m 0s. New connections fail with an expired certificate. Replace
                the file with a renewed certificate now. This is a member's server certificate. Run "parallax status -o
                json" on a to see which member.
              runbook_url: https://github.com/etcd-parallax/parallax/blob/main/docs/runbook.md#certificates

  - name: An alert for a read or watch guarantee ends a day after the violation
    interval: 1h
    input_series:
      - series: 'parallax_guarantee_last_violation_timestamp_seconds{etcd_cluster="c", job="p", instance="a", guarantee="linearizable_read", reason="stale_revision"}'
        values: '0 3000x30'
      - series: 'parallax_guarantee_last_violation_timestamp_seconds{etcd_cluster="c", job="p", instance="a", guarantee="watch_order", reason="event_out_of_order"}'
        values: '0 3000x30'
      - series: 'parallax_guarantee_last_violation_timestamp_seconds{etcd_cluster="c", job="p", instance="a", guarantee="watch_completeness", reason="missing_event"}'
        values: '0 3000x30'
    promql_expr_test:
      - expr: 'ALERTS{alertname="ParallaxStaleRead", alertstate="firing"}'
        eval_time: 24h
        exp_samples:
          - labels: 'ALERTS{alertname="ParallaxStaleRead", alertstate="firing", etcd_cluster="c", job="p", reason="stale_revision", severity="warning"}'
            value: 1
      - expr: 'ALERTS{alertname="ParallaxStaleRead", alertstate="firing"}'
        eval_time: 25h
        exp_samples: []
      - expr: 'ALERTS{alertname="ParallaxWatchOutOfOrder", alertstate="firing"}'
        eval_time: 24h
        exp_samples:
          - labels: 'ALERTS{alertname="ParallaxWatchOutOfOrder", alertstate="firing", etcd_cluster="c", job="p", reason="event_out_of_order", severity="warning"}'
            value: 1
      - expr: 'ALERTS{alertname="ParallaxWatchOutOfOrder", alertstate="firing"}'
        eval_time: 25h
        exp_samples: []
      - expr: 'ALERTS{alertname="ParallaxWatchEventMissed", alertstate="firing"}'
        eval_time: 24h
        exp_samples:
          - labels: 'ALERTS{alertname="ParallaxWatchEventMissed", alertstate="firing", etcd_cluster="c", job="p", reason="missing_event", severity="warning"}'
            value: 1
      - expr: 'ALERTS{alertname="ParallaxWatchEventMissed", alertstate="firing"}'
        eval_time: 25h
        exp_samples: []

  - name: A proxy in a static configuration is bypassed, until a day after its last client
    interval: 10m
    input_series:
      - series: 'parallax_proxy_connections{etcd_cluster="c", job="parallax", instance="10.0.0.1:23794"}'
        values: '5x1 0x150'
    promql_expr_test:
      - expr: 'ALERTS{alertname="ParallaxProxyBypassed", alertstate="firing"}'
        eval_time: 24h
        exp_samples:
          - labels: 'ALERTS{alertname="ParallaxProxyBypassed", alertstate="firing", etcd_cluster="c", job="parallax", instance="10.0.0.1:23794", severity="warning"}'
            value: 1
      - expr: 'ALERTS{alertname="ParallaxProxyBypassed", alertstate="firing"}'
        eval_time: 24h30m
        exp_samples: []
