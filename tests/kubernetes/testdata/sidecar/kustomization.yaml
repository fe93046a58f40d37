# The test appends the documented component.
resources: [clients.yaml]
patches:
  # With so little CPU time, Parallax takes seconds to start listening.
  - target: {name: impatient}
    patch: |
      - {op: replace, path: /spec/template/spec/initContainers/0/resources, value: {limits: {cpu: 10m}}}
