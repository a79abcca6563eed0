# Use together with common.yaml. The names must match the labels of the Kubernetes nodes.
region: west
zones:
  - {name: west-1, nodes: 3}
