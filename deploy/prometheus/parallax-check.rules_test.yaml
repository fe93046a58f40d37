# Unit tests for parallax-check.rules.yaml. Run them with "make test-deploy RUN=alerts".
rule_files: [parallax-check.rules.yaml]
evaluation_interval: 5m
tests:
  - name: A check that does not pass fires an alert, until one passes
    interval: 5m
    input_series:
      - series: 'parallax_check_exit_code{check="healthy"}'
        values: '0x9'
      - series: 'parallax_check_exit_code{check="divergent"}'
        values: '0 1x3 0x4'
      - series: 'parallax_check_exit_code{check="no backup"}'
        values: '0 2x3 0x4'
      - series: 'parallax_check_exit_code{check="inconclusive"}'
        values: '0 3x3 0x4'
    promql_expr_test:
      - expr: 'ALERTS{alertname="ParallaxCheckFailed", alertstate="firing"}'
        eval_time: 10m
        exp_samples:
          - labels: 'ALERTS{alertname="ParallaxCheckFailed", alertstate="firing", check="divergent", severity="critical"}'
            value: 1
          - labels: 'ALERTS{alertname="ParallaxCheckFailed", alertstate="firing", check="no backup", severity="warning"}'
            value: 1
          - labels: 'ALERTS{alertname="ParallaxCheckFailed", alertstate="firing", check="inconclusive", severity="warning"}'
            value: 1
      - expr: 'ALERTS{alertname="ParallaxCheckFailed", alertstate="firing"}'
        eval_time: 30m
        exp_samples: []

  - name: A divergence keeps its alert if the host of the check goes down
    interval: 5m
    input_series:
      - series: 'parallax_check_exit_code{check="divergent"}'
        values: '1 stale'
    promql_expr_test:
      - expr: 'ALERTS{alertname="ParallaxCheckFailed", alertstate="firing"}'
        eval_time: 47h
        exp_samples:
          - labels: 'ALERTS{alertname="ParallaxCheckFailed", alertstate="firing", check="divergent", severity="critical"}'
            value: 1

  - name: A check that has stopped running or has disappeared fires an alert
    interval: 12h
    input_series:
      - series: 'parallax_check_last_run_timestamp_seconds{check="daily"}'
        values: '0 0 86400 86400 172800 172800'
      - series: 'parallax_check_last_run_timestamp_seconds{check="stopped"}'
        values: '0x5'
      - series: 'parallax_check_last_run_timestamp_seconds{check="deleted"}'
        values: '0 stale'
    promql_expr_test:
      - expr: 'ALERTS{alertname="ParallaxCheckOverdue", alertstate="firing"}'
        eval_time: 47h
        exp_samples: []
      - expr: 'ALERTS{alertname="ParallaxCheckOverdue", alertstate="firing"}'
        eval_time: 49h
        exp_samples:
          - labels: 'ALERTS{alertname="ParallaxCheckOverdue", alertstate="firing", check="stopped", severity="warning"}'
            value: 1
          - labels: 'ALERTS{alertname="ParallaxCheckOverdue", alertstate="firing", check="deleted", severity="warning"}'
            value: 1

  - name: A Job that has ended without success fires an alert, even if it is the first
    interval: 5m
    input_series:
      - series: 'kube_cronjob_status_last_schedule_time{namespace="n", cronjob="parallax-check"}'
        values: '100x9'
      - series: 'kube_cronjob_status_last_successful_time{namespace="n", cronjob="parallax-check"}'
        values: '50x3 1200x5'
      - series: 'kube_cronjob_status_active{namespace="n", cronjob="parallax-check"}'
        values: '1x3 0x5'
      - series: 'kube_cronjob_status_last_schedule_time{namespace="n", cronjob="failed-parallax"}'
        values: '100x9'
      - series: 'kube_cronjob_status_last_successful_time{namespace="n", cronjob="failed-parallax"}'
        values: '50x9'
      - series: 'kube_cronjob_status_active{namespace="n", cronjob="failed-parallax"}'
        values: '1x3 0x5'
      - series: 'kube_cronjob_status_last_schedule_time{namespace="n", cronjob="first-parallax"}'
        values: '100x9'
      - series: 'kube_cronjob_status_active{namespace="n", cronjob="first-parallax"}'
        values: '1x3 0x5'
      - series: 'kube_cronjob_status_last_schedule_time{namespace="n", cronjob="other"}'
        values: '100x9'
      - series: 'kube_cronjob_status_active{namespace="n", cronjob="other"}'
        values: '0x9'
    promql_expr_test:
      - expr: 'ALERTS{alertname="ParallaxCronJobFailed", alertstate="firing"}'
        eval_time: 15m
        exp_samples: []
      - expr: 'ALERTS{alertname="ParallaxCronJobFailed", alertstate="firing"}'
        eval_time: 30m
        exp_samples:
          - labels: 'ALERTS{alertname="ParallaxCronJobFailed", alertstate="firing", namespace="n", cronjob="failed-parallax", severity="warning"}'
            value: 1
          - labels: 'ALERTS{alertname="ParallaxCronJobFailed", alertstate="firing", namespace="n", cronjob="first-parallax", severity="warning"}'
            value: 1

  - name: A CronJob whose Jobs are suspended or stuck fires an alert
    interval: 5m
    input_series:
      - series: 'kube_cronjob_created{namespace="n", cronjob="parallax-check"}'
        values: '0x600'
      - series: 'kube_cronjob_status_last_successful_time{namespace="n", cronjob="parallax-check"}'
        values: '0x287 86400x312'
      - series: 'kube_cronjob_created{namespace="n", cronjob="suspended-parallax"}'
        values: '0x600'
      - series: 'kube_cronjob_status_last_successful_time{namespace="n", cronjob="suspended-parallax"}'
        values: '60x600'
      - series: 'kube_cronjob_created{namespace="n", cronjob="stuck-parallax"}'
        values: '0x600'
      - series: 'kube_cronjob_status_last_schedule_time{namespace="n", cronjob="stuck-parallax"}'
        values: '0x287 86400x312'
      - series: 'kube_cronjob_created{namespace="n", cronjob="other"}'
        values: '0x600'
    promql_expr_test:
      - expr: 'ALERTS{alertname="ParallaxCronJobOverdue", alertstate="firing"}'
        eval_time: 47h
        exp_samples: []
      - expr: 'ALERTS{alertname="ParallaxCronJobOverdue", alertstate="firing"}'
        eval_time: 49h
        exp_samples:
          - labels: 'ALERTS{alertname="ParallaxCronJobOverdue", alertstate="firing", namespace="n", cronjob="suspended-parallax", severity="warning"}'
            value: 1
          - labels: 'ALERTS{alertname="ParallaxCronJobOverdue", alertstate="firing", namespace="n", cronjob="stuck-parallax", severity="warning"}'
            value: 1

  - name: An alert fires unless there is either a check or a CronJob
    interval: 5m
    input_series:
      - series: 'parallax_check_exit_code{check="daily"}'
        values: '_x24 0x23 stale'
      - series: 'kube_cronjob_created{namespace="n", cronjob="parallax-check"}'
        values: '_x48 0x24'
      - series: 'kube_cronjob_created{namespace="n", cronjob="other"}'
        values: '0x72'
    promql_expr_test:
      - expr: 'ALERTS{alertname="ParallaxCheckMissing", alertstate="firing"}'
        eval_time: 90m
        exp_samples:
          - labels: 'ALERTS{alertname="ParallaxCheckMissing", alertstate="firing", severity="warning"}'
            value: 1
      - expr: 'ALERTS{alertname="ParallaxCheckMissing", alertstate="firing"}'
        eval_time: 210m
        exp_samples: []
      - expr: 'ALERTS{alertname="ParallaxCheckMissing", alertstate="firing"}'
        eval_time: 330m
        exp_samples: []
