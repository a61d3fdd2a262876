# The same file serves the leader and the standby; see docs/how-to/cluster.md.
# `fogctl broker init --rabbitmq` writes this part:
broker: {hosts: [10.0.0.1, 10.0.0.2, 10.0.0.3], port: 8883, tls_ca: ca.crt, tls_cert: coordinator.crt, tls_key: coordinator.key}
identity: {ca: ca.crt, certificate: coordinator.crt, key: coordinator.key}
ca_key: ca.key
password_port: 8884
rabbitmq: {password: PASSWORD}
nodes:
  cloud-1: {tier: cloud, site: cloud}
operators:
  operator: admin

# You add this part:
journal: postgresql://foglearn:PASSWORD@10.0.0.3/foglearn?sslmode=verify-full&sslrootcert=/etc/ssl/certs/database-ca.pem
store: {url: "s3://foglearn", endpoint: "https://10.0.0.3:8333", access_key: foglearn, secret_key: SECRET}
