# Use together with common.yaml.
region: ap-south-1
zones:
  - {name: ap-south-1a, nodes: 1}
  - {name: ap-south-1b, nodes: 1}
  - {name: ap-south-1c, nodes: 1}
advertiseDomain: ap.flotilla.example.com
nodes:
  serviceAnnotations:
    # With this, ExternalDNS publishes a record for each pod.
    external-dns.alpha.kubernetes.io/hostname: ap.flotilla.example.com
