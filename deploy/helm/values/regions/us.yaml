# Use together with common.yaml.
region: us-east-1
zones:
  - {name: us-east-1a, nodes: 1}
  - {name: us-east-1b, nodes: 1}
  - {name: us-east-1c, nodes: 1}
advertiseDomain: us.flotilla.example.com
nodes:
  serviceAnnotations:
    # With this, ExternalDNS publishes a record for each pod.
    external-dns.alpha.kubernetes.io/hostname: us.flotilla.example.com
