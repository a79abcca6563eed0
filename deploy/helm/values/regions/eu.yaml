# Use together with common.yaml.
region: eu-west-1
zones:
  - {name: eu-west-1a, nodes: 1}
  - {name: eu-west-1b, nodes: 1}
  - {name: eu-west-1c, nodes: 1}
advertiseDomain: eu.flotilla.example.com
nodes:
  serviceAnnotations:
    # With this, ExternalDNS publishes a record for each pod.
    external-dns.alpha.kubernetes.io/hostname: eu.flotilla.example.com
init:
  enabled: true
