# Broker, coordinator, Prometheus and Grafana on one Linux machine: `docker compose -f deploy/compose.yaml up --build`.
# All on the host's loopback, so that the files here are the same with and without containers: Grafana on http://127.0.0.1:3000 (admin / admin,
# it asks for another password). For agents on other machines the broker needs TLS and an access list first: `fogctl broker init` (`fogctl docs tls`).
name: foglearn

x-logging: &rotated
  driver: json-file
  options: {max-size: 10m, max-file: "3"}

services:
  mosquitto:
    image: eclipse-mosquitto:2.0.22
    network_mode: host
    restart: unless-stopped
    logging: *rotated
    mem_limit: 1g  # mosquitto cannot limit what is retained; it forgets everything in a restart, and all nodes come back by themselves
    volumes:
      - ./mosquitto/local.conf:/mosquitto/config/mosquitto.conf:ro

  coordinator:
    build: {context: .., dockerfile: deploy/coordinator.Dockerfile}
    image: foglearn-coordinator:0.5.0.dev0
    network_mode: host
    restart: unless-stopped
    logging: *rotated
    depends_on: [mosquitto]
    command: [run, --config, /etc/foglearn/coordinator.yaml]
    volumes:
      - ./coordinator.yaml:/etc/foglearn/coordinator.yaml:ro
      - coordinator:/var/lib/foglearn
    healthcheck:
      test: [CMD, python, -c, "import urllib.request; urllib.request.urlopen('http://127.0.0.1:9464/healthz', timeout=15)"]
      interval: 30s
      timeout: 20s

  prometheus:
    image: prom/prometheus:v3.5.0
    network_mode: host
    restart: unless-stopped
    logging: *rotated
    command:
      - --config.file=/etc/prometheus/prometheus.yml
      - --storage.tsdb.path=/prometheus
      - --storage.tsdb.retention.time=30d
      - --web.listen-address=127.0.0.1:9090
    volumes:
      - ./prometheus:/etc/prometheus:ro
      - prometheus:/prometheus

  grafana:
    image: grafana/grafana:12.1.1
    network_mode: host
    restart: unless-stopped
    logging: *rotated
    depends_on: [prometheus]
    environment:
      GF_SERVER_HTTP_ADDR: 127.0.0.1
      GF_ANALYTICS_REPORTING_ENABLED: "false"
      GF_ANALYTICS_CHECK_FOR_UPDATES: "false"
    volumes:
      - ./grafana/provisioning:/etc/grafana/provisioning:ro
      - ./grafana/dashboards:/var/lib/grafana/dashboards/foglearn:ro
      - grafana:/var/lib/grafana

volumes:
  coordinator:
  prometheus:
  grafana:
