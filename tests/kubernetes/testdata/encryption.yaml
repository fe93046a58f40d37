# This file encrypts nothing, so the other nodes do not need it.
apiVersion: apiserver.config.k8s.io/v1
kind: EncryptionConfiguration
resources:
  - {resources: [secrets], providers: [{identity: {}}]}
