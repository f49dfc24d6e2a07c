name: Bug report
description: Spline fails, or does not do what its manual says.
body:
  - type: markdown
    attributes:
      value: Do not report a vulnerability here. SECURITY.md says how to report it.
  - type: input
    id: version
    attributes:
      label: Output of spline --version
    validations:
      required: true
  - type: textarea
    id: report
    attributes:
      label: What happened
      description: What you did, what you expected, and what you saw instead.
    validations:
      required: true
  - type: textarea
    id: bundle
    attributes:
      label: Support bundle
      description: >-
        Attach the file that `sudo spline doctor --bundle FILE` writes on an affected host. It has
        no keys or tokens, but it names your hosts, addresses and volumes.
