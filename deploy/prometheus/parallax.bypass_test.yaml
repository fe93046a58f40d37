# Unit tests for ParallaxProxyBypassed in parallax.rules.yaml. The targets have the labels that they get from the
# monitors in ../kubernetes/monitoring, from the chart's PodMonitor, or from a static configuration.
rule_files: [parallax.rules.yaml]
evaluation_interval: 1m

tests:
  - name: One of three kubeadm nodes is bypassed, until its clients return
    interval: 1m
    input_series:
      - series: 'parallax_proxy_connections{etcd_cluster="c", job="parallax-kubeadm", namespace="kube-system", service="parallax-kubeadm", endpoint="parallax", instance="cp1", node="cp1"}'
        values: '62x100'
      - series: 'parallax_proxy_connections{etcd_cluster="c", job="parallax-kubeadm", namespace="kube-system", service="parallax-kubeadm", endpoint="parallax", instance="cp2", node="cp2"}'
        values: '62x9 0x79 62x10'
      - series: 'parallax_proxy_connections{etcd_cluster="c", job="parallax-kubeadm", namespace="kube-system", service="parallax-kubeadm", endpoint="parallax", instance="cp3", node="cp3"}'
        values: '62x100'
      - series: 'parallax_proxy_requests_total{etcd_cluster="c", job="parallax-kubeadm", namespace="kube-system", service="parallax-kubeadm", endpoint="parallax", instance="cp1", node="cp1", method="/etcdserverpb.KV/Range", code="OK"}'
        values: '0+100x100'
      - series: 'parallax_proxy_requests_total{etcd_cluster="c", job="parallax-kubeadm", namespace="kube-system", service="parallax-kubeadm", endpoint="parallax", instance="cp2", node="cp2", method="/etcdserverpb.KV/Range", code="OK"}'
        values: '0+100x9 900x79 1000+100x10'
    promql_expr_test:
      - expr: 'ALERTS{alertname="ParallaxProxyBypassed", alertstate="firing"}'
        eval_time: 68m
        exp_samples: []
      - expr: 'ALERTS{alertname="ParallaxProxyBypassed", alertstate="firing"}'
        eval_time: 70m
        exp_samples:
          - labels: 'ALERTS{alertname="ParallaxProxyBypassed", alertstate="firing", etcd_cluster="c", job="parallax-kubeadm", namespace="kube-system", service="parallax-kubeadm", endpoint="parallax", instance="cp2", node="cp2", severity="warning"}'
            value: 1
      - expr: 'ALERTS{alertname="ParallaxProxyBypassed", alertstate="firing"}'
        eval_time: 92m
        exp_samples: []

  - name: Clients from before a restart count, even if the cluster has a new name
    interval: 1m
    input_series:
      - series: 'parallax_proxy_connections{etcd_cluster="c", job="p", instance="a"}'
        values: '5x9 stale _ 0x60'
      - series: 'parallax_proxy_requests_total{etcd_cluster="c", job="p", instance="a", method="/etcdserverpb.KV/Range", code="OK"}'
        values: '0+100x9 stale _ 0x60'
      - series: 'parallax_proxy_connections{etcd_cluster="old", job="p", instance="b"}'
        values: '5x9 stale'
      - series: 'parallax_proxy_connections{etcd_cluster="c", job="p", instance="b"}'
        values: '_x12 0x60'
    promql_expr_test:
      - expr: 'ALERTS{alertname="ParallaxProxyBypassed", alertstate="firing"}'
        eval_time: 70m
        exp_samples:
          - labels: 'ALERTS{alertname="ParallaxProxyBypassed", alertstate="firing", etcd_cluster="c", job="p", instance="a", severity="warning"}'
            value: 1
          - labels: 'ALERTS{alertname="ParallaxProxyBypassed", alertstate="firing", etcd_cluster="c", job="p", instance="b", severity="warning"}'
            value: 1

  - name: A failed scrape does not end the alert
    interval: 1m
    input_series:
      - series: 'parallax_proxy_connections{etcd_cluster="c", job="p", instance="a"}'
        values: '5x9 0x69 stale 0x10'
    promql_expr_test:
      - expr: 'count_over_time(ALERTS{alertname="ParallaxProxyBypassed", alertstate="firing"}[10m30s])'
        eval_time: 85m
        exp_samples:
          - labels: '{alertname="ParallaxProxyBypassed", alertstate="firing", etcd_cluster="c", job="p", instance="a", severity="warning"}'
            value: 11

  - name: An observer is not bypassed, even if it used to be a proxy
    interval: 1m
    input_series:
      - series: 'parallax_build_info{etcd_cluster="c", job="p", instance="observer"}'
        values: '1x180'
      - series: 'parallax_build_info{etcd_cluster="c", job="p", instance="former-proxy"}'
        values: '1x180'
      - series: 'parallax_proxy_connections{etcd_cluster="c", job="p", instance="former-proxy"}'
        values: '5x9 0x9 stale'
    promql_expr_test: &never_fires
      - expr: 'count_over_time(ALERTS{alertname="ParallaxProxyBypassed", alertstate="firing"}[3h])'
        eval_time: 3h
        exp_samples: []

  - name: A proxy that never had a client is not bypassed
    interval: 1m
    input_series:
      - series: 'parallax_proxy_connections{etcd_cluster="c", job="p", instance="a"}'
        values: '0x180'
      - series: 'parallax_proxy_connections{etcd_cluster="c", job="p", instance="b"}'
        values: '5x180'
    promql_expr_test: *never_fires

  - name: A proxy that restarts is not bypassed
    interval: 1m
    input_series:
      - series: 'parallax_proxy_connections{etcd_cluster="c", job="p", instance="a"}'
        values: '5x9 stale _ 0 5x170'
      # The label is missing until the new process knows the cluster ID.
      - series: 'parallax_proxy_connections{job="p", instance="a"}'
        values: '_x11 0 stale'
    promql_expr_test: *never_fires

  - name: A proxy whose clients connect only between scrapes is not bypassed
    interval: 1m
    input_series:
      - series: 'parallax_proxy_connections{etcd_cluster="c", job="p", instance="a"}'
        values: '0 1 0x180'
      - series: 'parallax_proxy_requests_total{etcd_cluster="c", job="p", instance="a", method="/etcdserverpb.KV/Range", code="OK"}'
        values: '0+1x180'
    promql_expr_test: *never_fires

  - name: An idle sidecar is not bypassed
    interval: 1m
    input_series:
      - series: 'parallax_proxy_connections{etcd_cluster="c", job="kube-system/parallax", namespace="app", pod="app-0", container="parallax", endpoint="parallax", instance="10.244.0.5:23794"}'
        values: '5x9 0x170'
    promql_expr_test: *never_fires

  - name: An idle replica of the chart is not bypassed
    interval: 1m
    input_series:
      - series: 'parallax_proxy_connections{etcd_cluster="c", job="ns/a-parallax", namespace="ns", pod="a-parallax-0", container="parallax", endpoint="metrics", instance="10.244.0.6:23794"}'
        values: '5x9 0x170'
      - series: 'parallax_proxy_connections{etcd_cluster="c", job="ns/a-parallax", namespace="ns", pod="a-parallax-1", container="parallax", endpoint="metrics", instance="10.244.0.7:23794"}'
        values: '5x9 10x170'
    promql_expr_test: *never_fires

  - name: A proxy that is down is not bypassed, and its clients get time to return
    interval: 1m
    input_series:
      - series: 'parallax_proxy_connections{etcd_cluster="c", job="p", instance="a"}'
        values: '5x9 stale _x119 0x9 5x40'
    promql_expr_test: *never_fires

  - name: A proxy that is stopped on the way out is not bypassed
    interval: 1m
    input_series:
      - series: 'parallax_proxy_connections{etcd_cluster="c", job="p", instance="a"}'
        values: '5x9 0x29 stale'
    promql_expr_test: *never_fires
