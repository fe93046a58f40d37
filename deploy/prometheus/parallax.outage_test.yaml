# Unit tests for the alerts in parallax.rules.yaml that keep firing if Parallax stops during an incident.
rule_files: [parallax.rules.yaml]
evaluation_interval: 1m

tests:
  - name: If the only instance stops, the alerts last until ParallaxDown fires
    interval: 1m
    input_series:
      - series: 'parallax_member_divergent{etcd_cluster="c", job="p", instance="a", member_id="2", member_name="m2"}'
        values: '1x4 stale'
      - series: 'parallax_divergence_without_majority{etcd_cluster="c", job="p", instance="a"}'
        values: '1x4 stale'
      - series: 'parallax_etcd_alarm_active{etcd_cluster="c", job="p", instance="a", member_id="2", alarm="CORRUPT"}'
        values: '1x4 stale'
      - series: 'parallax_build_info{etcd_cluster="c", job="p", instance="a"}'
        values: '1x4 stale'
      - series: 'parallax_shadow_paused{etcd_cluster="c", job="p", instance="a"}'
        values: '0x4 stale'
      - series: 'up{job="p", instance="a"}'
        values: '1x4 0x10'
      - series: 'parallax_build_info{etcd_cluster="other", job="p", instance="z", pod="z"}'
        values: '1x15'
      - series: 'parallax_shadow_paused{etcd_cluster="other", job="p", instance="z", pod="z"}'
        values: '0x15'
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 9m
        exp_samples:
          - {labels: '{alertname="ParallaxMemberDivergent"}', value: 1}
          - {labels: '{alertname="ParallaxDivergenceWithoutMajority"}', value: 1}
          - {labels: '{alertname="ParallaxEtcdAlarmActive"}', value: 1}
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 11m
        exp_samples:
          - {labels: '{alertname="ParallaxMemberDivergent"}', value: 1}
          - {labels: '{alertname="ParallaxDivergenceWithoutMajority"}', value: 1}
          - {labels: '{alertname="ParallaxEtcdAlarmActive"}', value: 1}
          - {labels: '{alertname="ParallaxDown"}', value: 1}

  - name: If the only Pod disappears from service discovery, the alerts last until ParallaxDown fires
    interval: 1m
    input_series:
      - series: 'parallax_member_divergent{etcd_cluster="c", job="p", instance="a", pod="a", member_id="2", member_name="m2"}'
        values: '1x4 stale'
      - series: 'parallax_divergence_without_majority{etcd_cluster="c", job="p", instance="a", pod="a"}'
        values: '1x4 stale'
      - series: 'parallax_etcd_alarm_active{etcd_cluster="c", job="p", instance="a", pod="a", member_id="2", alarm="CORRUPT"}'
        values: '1x4 stale'
      - series: 'parallax_build_info{etcd_cluster="c", job="p", instance="a", pod="a"}'
        values: '1x4 stale'
      - series: 'parallax_shadow_paused{etcd_cluster="c", job="p", instance="a", pod="a"}'
        values: '0x4 stale'
      - series: 'up{job="p", instance="a", pod="a"}'
        values: '1x4 stale'
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 9m
        exp_samples:
          - {labels: '{alertname="ParallaxMemberDivergent"}', value: 1}
          - {labels: '{alertname="ParallaxDivergenceWithoutMajority"}', value: 1}
          - {labels: '{alertname="ParallaxEtcdAlarmActive"}', value: 1}
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 11m
        exp_samples:
          - {labels: '{alertname="ParallaxMemberDivergent"}', value: 1}
          - {labels: '{alertname="ParallaxDivergenceWithoutMajority"}', value: 1}
          - {labels: '{alertname="ParallaxEtcdAlarmActive"}', value: 1}
          - {labels: '{alertname="ParallaxDown"}', value: 1}

  - name: If another cluster still has a Pod, the alerts last until ParallaxVerificationStale fires
    interval: 1m
    input_series:
      - series: 'parallax_member_divergent{etcd_cluster="c", job="p", instance="a", pod="a", member_id="2", member_name="m2"}'
        values: '1x4 stale'
      - series: 'parallax_divergence_without_majority{etcd_cluster="c", job="p", instance="a", pod="a"}'
        values: '1x4 stale'
      - series: 'parallax_etcd_alarm_active{etcd_cluster="c", job="p", instance="a", pod="a", member_id="2", alarm="CORRUPT"}'
        values: '1x4 stale'
      - series: 'parallax_build_info{etcd_cluster="c", job="p", instance="a", pod="a"}'
        values: '1x4 stale'
      - series: 'parallax_shadow_paused{etcd_cluster="c", job="p", instance="a", pod="a"}'
        values: '0x4 stale'
      - series: 'parallax_build_info{etcd_cluster="other", job="p", instance="z", pod="z"}'
        values: '1x70'
      - series: 'parallax_shadow_paused{etcd_cluster="other", job="p", instance="z", pod="z"}'
        values: '0x70'
      - series: 'parallax_member_up{etcd_cluster="c", job="p", instance="a", pod="a", member_id="1"}'
        values: '1x4 stale'
      - series: 'parallax_member_up{etcd_cluster="other", job="p", instance="z", pod="z", member_id="1"}'
        values: '1x70'
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 49m
        exp_samples:
          - {labels: '{alertname="ParallaxMemberDivergent"}', value: 1}
          - {labels: '{alertname="ParallaxDivergenceWithoutMajority"}', value: 1}
          - {labels: '{alertname="ParallaxEtcdAlarmActive"}', value: 1}
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 51m
        exp_samples:
          - {labels: '{alertname="ParallaxMemberDivergent"}', value: 1}
          - {labels: '{alertname="ParallaxDivergenceWithoutMajority"}', value: 1}
          - {labels: '{alertname="ParallaxEtcdAlarmActive"}', value: 1}
          - {labels: '{alertname="ParallaxVerificationStale"}', value: 1}
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 67m
        exp_samples:
          - {labels: '{alertname="ParallaxVerificationStale"}', value: 1}

  - name: A replacement Pod has ten minutes to find the divergence again
    interval: 1m
    input_series:
      - series: 'parallax_member_divergent{etcd_cluster="c", job="p", instance="a", pod="a", member_id="2", member_name="m2"}'
        values: '1x4 stale'
      - series: 'parallax_divergence_without_majority{etcd_cluster="c", job="p", instance="a", pod="a"}'
        values: '1x4 stale'
      - series: 'parallax_etcd_alarm_active{etcd_cluster="c", job="p", instance="a", pod="a", member_id="2", alarm="CORRUPT"}'
        values: '1x4 stale'
      - series: 'parallax_build_info{etcd_cluster="c", job="p", instance="a", pod="a"}'
        values: '1x4 stale'
      - series: 'parallax_shadow_paused{etcd_cluster="c", job="p", instance="a", pod="a"}'
        values: '0x4 stale'
      - series: 'parallax_build_info{etcd_cluster="c", job="p", instance="b", pod="b"}'
        values: '_x6 1x20'
      - series: 'parallax_shadow_paused{etcd_cluster="c", job="p", instance="b", pod="b"}'
        values: '_x6 0x20'
      - series: 'parallax_member_divergent{etcd_cluster="c", job="p", instance="b", pod="b", member_id="2", member_name="m2"}'
        values: '_x6 0x20'
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 13m
        exp_samples:
          - {labels: '{alertname="ParallaxMemberDivergent"}', value: 1}
          - {labels: '{alertname="ParallaxDivergenceWithoutMajority"}', value: 1}
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 17m
        exp_samples: []

  - name: An instance that restarts and cannot identify the cluster does not end the alerts
    interval: 1m
    input_series:
      - series: 'parallax_member_divergent{etcd_cluster="c", job="p", instance="a", member_id="2", member_name="m2"}'
        values: '1x4 stale'
      - series: 'parallax_divergence_without_majority{etcd_cluster="c", job="p", instance="a"}'
        values: '1x4 stale'
      - series: 'parallax_etcd_alarm_active{etcd_cluster="c", job="p", instance="a", member_id="2", alarm="CORRUPT"}'
        values: '1x4 stale'
      - series: 'parallax_build_info{etcd_cluster="c", job="p", instance="a"}'
        values: '1x4 stale'
      - series: 'parallax_shadow_paused{etcd_cluster="c", job="p", instance="a"}'
        values: '0x4 stale'
      - series: 'parallax_build_info{job="p", instance="a"}'
        values: '_x5 1x20'
      - series: 'parallax_shadow_paused{job="p", instance="a"}'
        values: '_x5 0x20'
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 20m
        exp_samples:
          - {labels: '{alertname="ParallaxMemberDivergent"}', value: 1}
          - {labels: '{alertname="ParallaxDivergenceWithoutMajority"}', value: 1}
          - {labels: '{alertname="ParallaxEtcdAlarmActive"}', value: 1}

  - name: A repair ends the alerts promptly, and they do not return if the instance stops afterward
    interval: 1m
    input_series:
      - series: 'parallax_member_divergent{etcd_cluster="c", job="p", instance="a", member_id="2", member_name="m2"}'
        values: '1x4 stale'
      - series: 'parallax_divergence_without_majority{etcd_cluster="c", job="p", instance="a"}'
        values: '1x4 stale'
      - series: 'parallax_etcd_alarm_active{etcd_cluster="c", job="p", instance="a", member_id="2", alarm="CORRUPT"}'
        values: '1x4 stale'
      - series: 'parallax_build_info{etcd_cluster="c", job="p", instance="a"}'
        values: '1x7 stale'
      - series: 'parallax_shadow_paused{etcd_cluster="c", job="p", instance="a"}'
        values: '0x7 stale'
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 4m
        exp_samples:
          - {labels: '{alertname="ParallaxMemberDivergent"}', value: 1}
          - {labels: '{alertname="ParallaxDivergenceWithoutMajority"}', value: 1}
          - {labels: '{alertname="ParallaxEtcdAlarmActive"}', value: 1}
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 7m
        exp_samples: []
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 11m
        exp_samples: []

  - name: A restore that changes the cluster ID ends the alerts promptly
    interval: 1m
    input_series:
      - series: 'parallax_member_divergent{etcd_cluster="c", job="p", instance="a", member_id="2", member_name="m2"}'
        values: '1x4 stale'
      - series: 'parallax_divergence_without_majority{etcd_cluster="c", job="p", instance="a"}'
        values: '1x4 stale'
      - series: 'parallax_etcd_alarm_active{etcd_cluster="c", job="p", instance="a", member_id="2", alarm="CORRUPT"}'
        values: '1x4 stale'
      - series: 'parallax_build_info{etcd_cluster="c", job="p", instance="a"}'
        values: '1x4 stale'
      - series: 'parallax_shadow_paused{etcd_cluster="c", job="p", instance="a"}'
        values: '0x4 stale'
      - series: 'parallax_build_info{etcd_cluster="restored", job="p", instance="a"}'
        values: '_x5 1x5'
      - series: 'parallax_shadow_paused{etcd_cluster="restored", job="p", instance="a"}'
        values: '_x5 0x5'
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 7m
        exp_samples: []

  - name: A pending alert does not fire just because the instance stops
    interval: 1m
    input_series:
      - series: 'parallax_divergence_without_majority{etcd_cluster="c", job="p", instance="a"}'
        values: '0 1 stale'
      - series: 'parallax_shadow_paused{etcd_cluster="c", job="p", instance="a"}'
        values: '0 0 stale'
    alert_rule_test:
      - alertname: ParallaxDivergenceWithoutMajority
        eval_time: 2m
        exp_alerts: []
