# Three nodes on three machines of one zone. The cluster survives the loss of a machine, but not of the zone.
region: eu-west-1
zones:
  - {name: eu-west-1a, nodes: 3}
nodes:
  antiAffinity: required
