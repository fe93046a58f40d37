# Unit tests for the host or Pod that the alerts in parallax.rules.yaml name.
rule_files: [parallax.rules.yaml]
evaluation_interval: 1m

tests:
  - name: An alert names a running Pod that has found the divergence
    interval: 1m
    input_series:
      - series: 'parallax_member_divergent{etcd_cluster="c", job="p", instance="a", namespace="ns", pod="parallax-a", member_id="2", member_name="m2"}'
        values: '0x5'
      - series: 'parallax_member_divergent{etcd_cluster="c", job="p", instance="b", namespace="ns", pod="parallax-b", member_id="2", member_name="m2"}'
        values: '1 stale'
      - series: 'parallax_member_divergent{etcd_cluster="c", job="p", instance="c", namespace="ns", pod="parallax-c", member_id="2", member_name="m2"}'
        values: '1x5'
    alert_rule_test:
      - alertname: ParallaxMemberDivergent
        eval_time: 5m
        exp_alerts:
          - exp_labels: {etcd_cluster: "c", job: "p", member_id: "2", member_name: "m2", namespace: "ns", severity: "critical"}
            exp_annotations:
              summary: etcd member m2 has diverged from the majority of cluster c.
              description: >-
                Member m2 (ID 2) stores different data than the majority of the members. Its clients can get wrong
                results, and writes that it acknowledges can be lost, so act now. Do not restart any member, because a
                restart does not repair the data. Run "parallax status" in Pod ns/parallax-c to see what differs, which
                clients were affected, and what to do next. If that instance is gone, run "parallax check" instead.
              runbook_url: https://github.com/etcd-parallax/parallax/blob/main/docs/runbook.md#divergent

  - name: The alerts still name the only Pod after it has disappeared from service discovery
    interval: 1m
    input_series:
      - series: 'parallax_member_divergent{etcd_cluster="c", job="p", instance="a", namespace="ns", pod="parallax-a", member_id="2", member_name="m2"}'
        values: '1x4 stale'
      - series: 'parallax_divergence_without_majority{etcd_cluster="c", job="p", instance="a", namespace="ns", pod="parallax-a"}'
        values: '1x4 stale'
      - series: 'parallax_etcd_alarm_active{etcd_cluster="c", job="p", instance="a", namespace="ns", pod="parallax-a", member_id="2", alarm="CORRUPT"}'
        values: '1x4 stale'
      - series: 'parallax_shadow_paused{etcd_cluster="c", job="p", instance="a", namespace="ns", pod="parallax-a"}'
        values: '0x4 stale'
    alert_rule_test:
      - alertname: ParallaxMemberDivergent
        eval_time: 55m
        exp_alerts:
          - exp_labels: {etcd_cluster: "c", job: "p", member_id: "2", member_name: "m2", namespace: "ns", severity: "critical"}
            exp_annotations:
              summary: etcd member m2 has diverged from the majority of cluster c.
              description: >-
                Member m2 (ID 2) stores different data than the majority of the members. Its clients can get wrong
                results, and writes that it acknowledges can be lost, so act now. Do not restart any member, because a
                restart does not repair the data. Run "parallax status" in Pod ns/parallax-a to see what differs, which
                clients were affected, and what to do next. If that instance is gone, run "parallax check" instead.
              runbook_url: https://github.com/etcd-parallax/parallax/blob/main/docs/runbook.md#divergent
      - alertname: ParallaxDivergenceWithoutMajority
        eval_time: 55m
        exp_alerts:
          - exp_labels: {etcd_cluster: "c", job: "p", namespace: "ns", severity: "critical"}
            exp_annotations:
              summary: The members of etcd cluster c have different data, and no majority agrees.
              description: >-
                Parallax cannot determine which member is wrong, because a member is unreachable or too many members
                differ. Acknowledged writes can be lost until the members agree again. Do not restart or remove any
                member. Run "parallax status" in Pod ns/parallax-a to see the state of each member. If that instance is
                gone, run "parallax check" instead. If a member is down, leave it stopped, because its database file can
                show which data is correct, and run "parallax runbook member-down". Otherwise, run "parallax runbook
                no-majority".
              runbook_url: https://github.com/etcd-parallax/parallax/blob/main/docs/runbook.md#no-majority
      - alertname: ParallaxEtcdAlarmActive
        eval_time: 55m
        exp_alerts:
          - exp_labels: {etcd_cluster: "c", job: "p", member_id: "2", alarm: "CORRUPT", namespace: "ns", severity: "critical"}
            exp_annotations:
              summary: etcd cluster c is rejecting writes because of a CORRUPT alarm.
              description: >-
                etcd has raised the CORRUPT alarm for member 2. If the leader is corrupt, the alarm can name a healthy
                member, so run "parallax check" before you replace a member or disarm the alarm. If a member has
                diverged, "parallax repair rejoin" disarms the alarm at a safe time. Run "parallax status" in Pod
                ns/parallax-a to see the state of each member.
              runbook_url: https://github.com/etcd-parallax/parallax/blob/main/docs/runbook.md#alarm
      - alertname: ParallaxVerificationStale
        eval_time: 55m
        exp_alerts:
          - exp_labels: {etcd_cluster: "c", job: "p", namespace: "ns", severity: "warning"}
            exp_annotations:
              summary: Parallax is not fully verifying etcd cluster c.
              description: >-
                A divergence could go unnoticed. Check that Parallax is running, and run "parallax status" in Pod
                ns/parallax-a to see the cause. If the status shows none, search the log for "recovered from a panic". If the cluster has
                other Parallax instances, read their status too.
              runbook_url: https://github.com/etcd-parallax/parallax/blob/main/docs/runbook.md#unverified

  - name: An alert does not name an instance of another cluster with the same ID
    interval: 1m
    input_series:
      - series: 'parallax_shadow_paused{etcd_cluster="c", job="p", instance="a", cluster="staging"}'
        values: '0x50'
      - series: 'parallax_member_up{etcd_cluster="c", job="p", instance="a", cluster="staging", member_id="1"}'
        values: '1x50'
      - series: 'parallax_shadow_paused{etcd_cluster="c", job="p", instance="b", cluster="prod"}'
        values: '1x50'
    alert_rule_test:
      - alertname: ParallaxVerificationStale
        eval_time: 50m
        exp_alerts:
          - exp_labels: {etcd_cluster: "c", job: "p", cluster: "prod", severity: "warning"}
            exp_annotations:
              summary: Parallax is not fully verifying etcd cluster c.
              description: >-
                A divergence could go unnoticed. Check that Parallax is running, and run "parallax status" on b to see
                the cause. If the status shows none, search the log for "recovered from a panic". If the cluster has
                other Parallax instances, read their status too.
              runbook_url: https://github.com/etcd-parallax/parallax/blob/main/docs/runbook.md#unverified

  - name: A member's name cannot change the query for the host
    interval: 1m
    input_series:
      - series: 'parallax_member_divergent{etcd_cluster="c", job="p", instance="a", member_id="2", member_name="m\"} or vector(1) %s \\"}'
        values: '1x2'
    alert_rule_test:
      - alertname: ParallaxMemberDivergent
        eval_time: 1m
        exp_alerts:
          - exp_labels: {etcd_cluster: "c", job: "p", member_id: "2", member_name: "m\"} or vector(1) %s \\", severity: "critical"}
            exp_annotations:
              summary: etcd member m"} or vector(1) %s \ has diverged from the majority of cluster c.
              description: >-
                Member m"} or vector(1) %s \ (ID 2) stores different data than the majority of the members. Its clients
                can get wrong results, and writes that it acknowledges can be lost, so act now. Do not restart any
                member, because a restart does not repair the data. Run "parallax status" on a to see what differs,
                which clients were affected, and what to do next. If that instance is gone, run "parallax check"
                instead.
              runbook_url: https://github.com/etcd-parallax/parallax/blob/main/docs/runbook.md#divergent

  - name: An alert for a guarantee names the instance that saw the latest violation, even after a restart
    interval: 1m
    input_series:
      - series: 'parallax_guarantee_last_violation_timestamp_seconds{etcd_cluster="c", job="p", instance="a", guarantee="durability", reason="revision_rollback"}'
        values: '0 30x5'
      - series: 'parallax_guarantee_last_violation_timestamp_seconds{etcd_cluster="c", job="p", instance="b", guarantee="durability", reason="revision_rollback"}'
        values: '0 50 0x4'
      - series: 'parallax_guarantee_last_violation_timestamp_seconds{etcd_cluster="c", job="p", instance="a", guarantee="linearizable_read", reason="stale_revision"}'
        values: '0 30x5'
      - series: 'parallax_guarantee_last_violation_timestamp_seconds{etcd_cluster="c", job="p", instance="b", guarantee="linearizable_read", reason="stale_revision"}'
        values: '0 50 0x4'
      - series: 'parallax_guarantee_last_violation_timestamp_seconds{etcd_cluster="c", job="p", instance="a", guarantee="watch_order", reason="event_out_of_order"}'
        values: '0 30x5'
      - series: 'parallax_guarantee_last_violation_timestamp_seconds{etcd_cluster="c", job="p", instance="b", guarantee="watch_order", reason="event_out_of_order"}'
        values: '0 50 0x4'
      - series: 'parallax_guarantee_last_violation_timestamp_seconds{etcd_cluster="c", job="p", instance="a", guarantee="watch_completeness", reason="missing_event"}'
        values: '0 30x5'
      - series: 'parallax_guarantee_last_violation_timestamp_seconds{etcd_cluster="c", job="p", instance="b", guarantee="watch_completeness", reason="missing_event"}'
        values: '0 50 0x4'
    alert_rule_test:
      - alertname: ParallaxClusterRolledBack
        eval_time: 5m
        exp_alerts:
          - exp_labels: {etcd_cluster: "c", job: "p", reason: "revision_rollback", severity: "critical"}
            exp_annotations:
              summary: etcd cluster c has lost committed writes.
              description: >-
                The cluster no longer has data or raft entries that it had committed (reason: revision_rollback). This
                is expected if you have just restored it from a backup. Otherwise, its disks were reverted or etcd lost
                the writes. The loss affects the whole cluster, so replacing a member does not help. The members can
                still agree with each other, so a comparison can pass. Run "parallax status" on b to see the revisions.
                Then restart the clients that cache etcd data, such as kube-apiserver.
              runbook_url: https://github.com/etcd-parallax/parallax/blob/main/docs/runbook.md#rollback
      - alertname: ParallaxStaleRead
        eval_time: 5m
        exp_alerts:
          - exp_labels: {etcd_cluster: "c", job: "p", reason: "stale_revision", severity: "warning"}
            exp_annotations:
              summary: etcd cluster c returned stale data to a linearizable read.
              description: >-
                A client read outdated data after etcd had already returned a newer revision (reason: stale_revision).
                The client may have acted on the outdated data. Run "parallax status" on b to see which member served
                the read. Then run "parallax check --verbose" to list the known bugs in its etcd version.
              runbook_url: https://github.com/etcd-parallax/parallax/blob/main/docs/runbook.md#stale-read
      - alertname: ParallaxWatchOutOfOrder
        eval_time: 5m
        exp_alerts:
          - exp_labels: {etcd_cluster: "c", job: "p", reason: "event_out_of_order", severity: "warning"}
            exp_annotations:
              summary: etcd cluster c sent watch responses out of order.
              description: >-
                A watch received an event or a progress notification for a revision that it had already passed (reason:
                event_out_of_order), so the client's cache may be wrong. Run "parallax status" on b to see which member
                served the watch. Then run "parallax check --verbose" to list the known bugs in its etcd version.
              runbook_url: https://github.com/etcd-parallax/parallax/blob/main/docs/runbook.md#watch-order
      - alertname: ParallaxWatchEventMissed
        eval_time: 5m
        exp_alerts:
          - exp_labels: {etcd_cluster: "c", job: "p", reason: "missing_event", severity: "warning"}
            exp_annotations:
              summary: etcd cluster c did not deliver an event to a watch.
              description: >-
                A client missed a change to a key that it was watching. Its cache remains wrong until the key changes
                again or the client reloads its data. Run "parallax status" on b to see the member and the key. Then
                restart the clients that watch that key.
              runbook_url: https://github.com/etcd-parallax/parallax/blob/main/docs/runbook.md#missed-event

  - name: ParallaxVerificationStale names the instance that is paused, not a healthy instance
    interval: 1m
    input_series:
      - series: 'parallax_shadow_paused{etcd_cluster="c", job="p", instance="a"}'
        values: '0x50'
      - series: 'parallax_member_up{etcd_cluster="c", job="p", instance="a", member_id="1"}'
        values: '1x50'
      - series: 'parallax_shadow_paused{etcd_cluster="c", job="p", instance="b"}'
        values: '1x50'
      - series: 'parallax_member_up{etcd_cluster="c", job="p", instance="b", member_id="1"}'
        values: '1x50'
    alert_rule_test:
      - alertname: ParallaxVerificationStale
        eval_time: 50m
        exp_alerts:
          - exp_labels: {etcd_cluster: "c", job: "p", severity: "warning"}
            exp_annotations:
              summary: Parallax is not fully verifying etcd cluster c.
              description: >-
                A divergence could go unnoticed. Check that Parallax is running, and run "parallax status" on b to see
                the cause. If the status shows none, search the log for "recovered from a panic". If the cluster has
                other Parallax instances, read their status too.
              runbook_url: https://github.com/etcd-parallax/parallax/blob/main/docs/runbook.md#unverified

  - name: ParallaxVerificationStale names the instance that reaches no member, not a healthy instance
    interval: 1m
    input_series:
      - series: 'parallax_shadow_paused{etcd_cluster="c", job="p", instance="a"}'
        values: '0x50'
      - series: 'parallax_member_up{etcd_cluster="c", job="p", instance="a", member_id="1"}'
        values: '1x50'
      - series: 'parallax_shadow_paused{etcd_cluster="c", job="p", instance="b"}'
        values: '0x50'
      - series: 'parallax_member_up{etcd_cluster="c", job="p", instance="b", member_id="1"}'
        values: '0x50'
    alert_rule_test:
      - alertname: ParallaxVerificationStale
        eval_time: 50m
        exp_alerts:
          - exp_labels: {etcd_cluster: "c", job: "p", severity: "warning"}
            exp_annotations:
              summary: Parallax is not fully verifying etcd cluster c.
              description: >-
                A divergence could go unnoticed. Check that Parallax is running, and run "parallax status" on b to see
                the cause. If the status shows none, search the log for "recovered from a panic". If the cluster has
                other Parallax instances, read their status too.
              runbook_url: https://github.com/etcd-parallax/parallax/blob/main/docs/runbook.md#unverified

  - name: ParallaxVerificationStale names the proxy that verifies nothing, although another proxy does
    interval: 1m
    input_series:
      - series: 'parallax_shadow_paused{etcd_cluster="c", job="p", instance="a"}'
        values: '0x70'
      - series: 'parallax_member_up{etcd_cluster="c", job="p", instance="a", member_id="1"}'
        values: '1x70'
      - series: 'parallax_proxy_connections{etcd_cluster="c", job="p", instance="a"}'
        values: '5x70'
      - series: 'parallax_shadow_comparisons_total{etcd_cluster="c", job="p", instance="a", verdict="consistent"}'
        values: '0+10x70'
      - series: 'parallax_member_unverified_since_timestamp_seconds{etcd_cluster="c", job="p", instance="a", member_id="1"}'
        values: '0+60x70'
      - series: 'parallax_shadow_paused{etcd_cluster="c", job="p", instance="b"}'
        values: '0x70'
      - series: 'parallax_member_up{etcd_cluster="c", job="p", instance="b", member_id="1"}'
        values: '1x70'
      - series: 'parallax_proxy_connections{etcd_cluster="c", job="p", instance="b"}'
        values: '5x70'
      - series: 'parallax_shadow_comparisons_total{etcd_cluster="c", job="p", instance="b", verdict="inconclusive"}'
        values: '0+10x70'
      - series: 'parallax_member_unverified_since_timestamp_seconds{etcd_cluster="c", job="p", instance="b", member_id="1"}'
        values: '0x70'
    alert_rule_test:
      - alertname: ParallaxVerificationStale
        eval_time: 62m
        exp_alerts:
          - exp_labels: {etcd_cluster: "c", job: "p", severity: "warning"}
            exp_annotations:
              summary: Parallax is not fully verifying etcd cluster c.
              description: >-
                A divergence could go unnoticed. Check that Parallax is running, and run "parallax status" on b to see
                the cause. If the status shows none, search the log for "recovered from a panic". If the cluster has
                other Parallax instances, read their status too.
              runbook_url: https://github.com/etcd-parallax/parallax/blob/main/docs/runbook.md#unverified

  - name: ParallaxVerificationStale names the proxy that does not reach a member, although another instance does
    interval: 1m
    input_series:
      - series: 'parallax_shadow_paused{etcd_cluster="c", job="p", instance="a"}'
        values: '0x50'
      - series: 'parallax_member_up{etcd_cluster="c", job="p", instance="a", member_id="1"}'
        values: '1x50'
      - series: 'parallax_member_up{etcd_cluster="c", job="p", instance="a", member_id="2"}'
        values: '1x50'
      - series: 'parallax_shadow_paused{etcd_cluster="c", job="p", instance="b"}'
        values: '0x50'
      - series: 'parallax_member_up{etcd_cluster="c", job="p", instance="b", member_id="1"}'
        values: '1x50'
      - series: 'parallax_member_up{etcd_cluster="c", job="p", instance="b", member_id="2"}'
        values: '0x50'
      - series: 'parallax_proxy_connections{etcd_cluster="c", job="p", instance="b"}'
        values: '5x50'
    alert_rule_test:
      - alertname: ParallaxVerificationStale
        eval_time: 50m
        exp_alerts:
          - exp_labels: {etcd_cluster: "c", job: "p", severity: "warning"}
            exp_annotations:
              summary: Parallax is not fully verifying etcd cluster c.
              description: >-
                A divergence could go unnoticed. Check that Parallax is running, and run "parallax status" on b to see
                the cause. If the status shows none, search the log for "recovered from a panic". If the cluster has
                other Parallax instances, read their status too.
              runbook_url: https://github.com/etcd-parallax/parallax/blob/main/docs/runbook.md#unverified

  - name: ParallaxVerificationStale names the proxy that has no URL for a member, although another instance has
    interval: 1m
    input_series:
      - series: 'parallax_shadow_paused{etcd_cluster="c", job="p", instance="a"}'
        values: '0x50'
      - series: 'parallax_member_up{etcd_cluster="c", job="p", instance="a", member_id="1"}'
        values: '1x50'
      - series: 'parallax_unmonitored_members{etcd_cluster="c", job="p", instance="a"}'
        values: '0x50'
      - series: 'parallax_shadow_paused{etcd_cluster="c", job="p", instance="b"}'
        values: '0x50'
      - series: 'parallax_member_up{etcd_cluster="c", job="p", instance="b", member_id="1"}'
        values: '1x50'
      - series: 'parallax_unmonitored_members{etcd_cluster="c", job="p", instance="b"}'
        values: '1x50'
      - series: 'parallax_proxy_connections{etcd_cluster="c", job="p", instance="b"}'
        values: '5x50'
    alert_rule_test:
      - alertname: ParallaxVerificationStale
        eval_time: 50m
        exp_alerts:
          - exp_labels: {etcd_cluster: "c", job: "p", severity: "warning"}
            exp_annotations:
              summary: Parallax is not fully verifying etcd cluster c.
              description: >-
                A divergence could go unnoticed. Check that Parallax is running, and run "parallax status" on b to see
                the cause. If the status shows none, search the log for "recovered from a panic". If the cluster has
                other Parallax instances, read their status too.
              runbook_url: https://github.com/etcd-parallax/parallax/blob/main/docs/runbook.md#unverified

  - name: ParallaxVerificationStale names the instance that keeps panicking
    interval: 1m
    input_series:
      - series: 'parallax_shadow_paused{etcd_cluster="c", job="p", instance="a"}'
        values: '0x50'
      - series: 'parallax_member_up{etcd_cluster="c", job="p", instance="a", member_id="1"}'
        values: '1x50'
      - series: 'parallax_shadow_samples_dropped_total{etcd_cluster="c", job="p", instance="a", reason="rate_limited"}'
        values: '0+60x50'
      - series: 'parallax_shadow_paused{etcd_cluster="c", job="p", instance="b"}'
        values: '0x50'
      - series: 'parallax_member_up{etcd_cluster="c", job="p", instance="b", member_id="1"}'
        values: '1x50'
      - series: 'parallax_shadow_samples_dropped_total{etcd_cluster="c", job="p", instance="b", reason="panic"}'
        values: '0+60x50'
    alert_rule_test:
      - alertname: ParallaxVerificationStale
        eval_time: 50m
        exp_alerts:
          - exp_labels: {etcd_cluster: "c", job: "p", severity: "warning"}
            exp_annotations:
              summary: Parallax is not fully verifying etcd cluster c.
              description: >-
                A divergence could go unnoticed. Check that Parallax is running, and run "parallax status" on b to see
                the cause. If the status shows none, search the log for "recovered from a panic". If the cluster has
                other Parallax instances, read their status too.
              runbook_url: https://github.com/etcd-parallax/parallax/blob/main/docs/runbook.md#unverified
