# Unit tests for the rule in parallax.rules.yaml that reports a dead or hung proxy. Both look the same to Prometheus: a
# scrape fails, or times out. The rules are evaluated more often than the slowest scrape, which is the harder case.
rule_files: [parallax.rules.yaml]
evaluation_interval: 15s

tests:
  # Both instances fail their first scrape at 1m15s.
  - name: A proxy that is down pages 45 seconds after its first failed scrape, and an observer after five minutes
    interval: 15s
    input_series:
      - series: 'parallax_build_info{etcd_cluster="c", job="p", instance="a"}'
        values: '1x4 stale _x30 1x4'
      - series: 'parallax_proxy_connections{etcd_cluster="c", job="p", instance="a"}'
        values: '0x4 stale _x30 0x4'
      - series: 'up{job="p", instance="a"}'
        values: '1x4 0x30 1x4'
      - series: 'parallax_build_info{etcd_cluster="c", job="p", instance="observer"}'
        values: '1x4 stale'
      - series: 'up{job="p", instance="observer"}'
        values: '1x4 0x35'
      - series: 'parallax_build_info{etcd_cluster="c", job="p", instance="healthy"}'
        values: '1x40'
      - series: 'up{job="p", instance="unrelated"}'
        values: '0x40'
    promql_expr_test:
      - expr: count by (instance, reason) (ALERTS{alertname="ParallaxDown", alertstate="firing"})
        eval_time: 7m
        exp_samples:
          - {labels: '{instance="a", reason="proxy"}', value: 1}
          - {labels: '{instance="observer"}', value: 1}
      - expr: count by (instance) (ALERTS{alertname="ParallaxDown", alertstate="firing"})
        eval_time: 9m
        exp_samples:
          - {labels: '{instance="observer"}', value: 1}
    alert_rule_test:
      - alertname: ParallaxDown
        eval_time: 2m
        exp_alerts:
          - exp_labels: {job: p, instance: a, severity: critical, reason: proxy}
            exp_annotations:
              summary: Parallax proxy a does not respond.
              description: >-
                Prometheus cannot scrape this proxy, so it has probably died or hung. Clients that have no other proxy
                cannot reach etcd. Run "parallax runbook down".
              runbook_url: https://github.com/etcd-parallax/parallax/blob/main/docs/runbook.md#down

  - name: Restarts of up to 30 seconds page nobody, even if they are a minute apart
    interval: 15s
    input_series:
      - series: 'parallax_build_info{etcd_cluster="c", job="p", instance="a"}'
        values: '1x4 stale 1x3 stale _ 1x10'
      - series: 'parallax_proxy_connections{etcd_cluster="c", job="p", instance="a"}'
        values: '3x4 stale 3x3 stale _ 3x10'
      - series: 'up{job="p", instance="a"}'
        values: '1x4 0 1x3 0 0 1x10'
    promql_expr_test:
      - expr: count_over_time(ALERTS{alertname="ParallaxDown", alertstate="firing"}[5m])
        eval_time: 5m
        exp_samples: []

  - name: With one scrape a minute, a restart that fails one scrape pages nobody, but a second failure does
    interval: 1m
    input_series:
      - series: 'parallax_build_info{etcd_cluster="c", job="p", instance="a"}'
        values: '1 1 stale 1x6 stale'
      - series: 'parallax_proxy_connections{etcd_cluster="c", job="p", instance="a"}'
        values: '3 3 stale 3x6 stale'
      - series: 'up{job="p", instance="a"}'
        values: '1 1 0 1x6 0x5'
    promql_expr_test:
      - expr: count_over_time(ALERTS{alertname="ParallaxDown", alertstate="firing"}[11m])
        eval_time: 11m
        exp_samples: []
      - expr: count by (reason) (ALERTS{alertname="ParallaxDown", alertstate="firing"})
        eval_time: 11m30s
        exp_samples:
          - {labels: '{reason="proxy"}', value: 1}
