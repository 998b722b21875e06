# Sample Prometheus configuration. Create a metrics-only token as shown below, and renew it before
# it expires. Prometheus rereads the file automatically.
#
#   kvs token new --key ops.key --scope metrics --expires 30d >/etc/prometheus/kvs-token
#
# If the nodes do not use TLS or tokens, omit scheme, tls_config and authorization.
rule_files:
  - alerts.yml

scrape_configs:
  - job_name: kvs
    scheme: https
    tls_config:
      ca_file: /etc/prometheus/kvs-ca.pem
    authorization:
      credentials_file: /etc/prometheus/kvs-token
    static_configs:
      - targets: ["10.0.0.1:8080", "10.0.0.2:8080", "10.0.0.3:8080"]
