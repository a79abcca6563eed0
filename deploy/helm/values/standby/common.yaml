# Two Flotilla clusters in two datacenters: a primary and its standby (docs/guides/standby.md). Install one release in
# each Kubernetes cluster, with this file and the file of its datacenter. They need no connection to each other.
nodes:
  antiAffinity: required
  # The credentials for the bucket, and the key of the backups. The key must be the same in both.
  backupSecret: flotilla-backup
  backupKeySecret: flotilla-backup-key
# With the same CAs in both, the certificates of clients stay valid after a promotion.
tls:
  mode: existing
