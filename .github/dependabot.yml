version: 2
updates:
  # The tests module imports the root module, so one pull request has to update both.
  - package-ecosystem: gomod
    directories: [/, /tests, /tools/nfpm, /tools/plot, /tools/release]
    schedule: {interval: weekly}
    groups:
      go-modules:
        patterns: ["*"]

  # These modules pin versions on purpose, some of them for their bugs. The
  # linter in /tools must be a version that conda-forge has. They are listed
  # here to turn off security updates as well.
  - package-ecosystem: gomod
    directories: [/tests/versions/*, /tools, /tools/prometheus]
    schedule: {interval: monthly}
    open-pull-requests-limit: 0
    ignore:
      - dependency-name: "*"

  - package-ecosystem: github-actions
    directory: /
    schedule: {interval: weekly}
    groups:
      actions:
        patterns: ["*"]
