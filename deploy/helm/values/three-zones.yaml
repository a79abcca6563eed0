# One node and one gateway in each of three zones. The cluster survives the loss of a zone.
# `kubectl get nodes --label-columns topology.kubernetes.io/zone` shows the names of your zones.
region: eu-west-1
zones:
  - {name: eu-west-1a, nodes: 1}
  - {name: eu-west-1b, nodes: 1}
  - {name: eu-west-1c, nodes: 1}
gateways:
  replicas: 3
