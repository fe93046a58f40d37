name: False or missed divergence
description: Parallax reported a divergence in a consistent cluster, blamed the wrong member, or missed a divergence.
labels: [bug]
body:
  - type: markdown
    attributes:
      value: >-
        If the cluster may be inconsistent, **do not restart any member**. Run `parallax check` first.


        Issues are public. Remove credentials and sensitive key names from what you paste, and never attach an etcd
        snapshot, because it contains every secret in the cluster.
  - type: dropdown
    id: kind
    attributes:
      label: What do you suspect?
      options:
        - Parallax reported a divergence, but the members are consistent
        - Parallax blamed the wrong member
        - The members have diverged, but Parallax did not report it
    validations: {required: true}
  - type: textarea
    id: evidence
    attributes:
      label: What is the evidence?
      description: For example, the result of reading the key from each member at the same revision.
    validations: {required: true}
  - type: textarea
    id: output
    attributes:
      label: What did Parallax report?
      description: The output of `parallax check`, or the lines of the divergence log.
      render: text
    validations: {required: true}
  - type: textarea
    id: cluster
    attributes:
      label: Versions and cluster status
      description: The output of `parallax version` and `etcdctl endpoint status --cluster -w table`.
      render: text
    validations: {required: true}
  - type: textarea
    id: history
    attributes:
      label: What happened to the cluster beforehand?
      description: Crashes, upgrades, restores, defragmentation, membership changes or full disks.
