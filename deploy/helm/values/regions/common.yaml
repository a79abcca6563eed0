# One Flotilla cluster over three Kubernetes clusters, which survives the loss of a region. Install one release named
# flotilla in each, with this file and the file of its region.
#
# Every pod must be able to resolve POD.ADVERTISE_DOMAIN for the nodes of all regions, and to connect to the result.
join:
  - flotilla-eu-west-1a-0.eu.flotilla.example.com:26258
  - flotilla-us-east-1a-0.us.flotilla.example.com:26258
  - flotilla-ap-south-1a-0.ap.flotilla.example.com:26258
# eu.yaml enables this.
init:
  enabled: false
# All regions must use the same CAs, so the chart cannot generate them.
tls:
  mode: existing
gateways:
  replicas: 2
