# Use together with common.yaml. The names must match the labels of the Kubernetes nodes.
region: east
zones:
  - {name: east-1, nodes: 3}
