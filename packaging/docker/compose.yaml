# A three-node cluster on one host, with TLS and access control. See docs/containers.md.
#
# Clients connect to the address that each node advertises. Every node has its own port, published
# under the same number, so those addresses also work on the host, given this line in /etc/hosts:
#
#   127.0.0.1 strata1 strata2 strata3
#
# Do not add depends_on between nodes: in a new cluster, none is healthy until all have started.
name: stratakv

x-container: &container
  build:
    context: ../..
    dockerfile: packaging/docker/Dockerfile
  read_only: true
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]

x-node: &node
  <<: *container
  depends_on:
    init:
      condition: service_completed_successfully
  restart: unless-stopped
  # Time to transfer leadership and flush, even on a slow disk.
  stop_grace_period: 60s

# Settings for all nodes (docs/settings.md).
x-settings: &settings
  STRATA_LOG_LEVEL: info
  # Otherwise each node would size itself for the whole host.
  STRATA_SERVER_MEMORY_LIMIT: 1GiB
  # For `docker compose exec`, and for the image's health check, which requests HEALTHCHECK_URL.
  STRATA_PROFILE: /etc/strata/cluster/admin
  CURL_CA_BUNDLE: /etc/strata/cluster/admin/ca.pem

services:
  # Creates the certificates and the nodes' settings at the first start.
  init:
    <<: *container
    entrypoint:
      - sh
      - -c
      - test -e /etc/strata/cluster || strata init /etc/strata/cluster --nodes strata1:2379,strata2:2380,strata3:2381
    volumes: ["config:/etc/strata"]

  strata1:
    <<: *node
    command:
      - node
      - --config=/etc/strata/cluster/node1/strata.toml
      - --data-dir=/var/lib/strata
    environment:
      <<: *settings
      HEALTHCHECK_URL: https://127.0.0.1:2379/healthz
    ports: ["127.0.0.1:2379:2379"]
    volumes: ["data1:/var/lib/strata", "config:/etc/strata:ro"]

  strata2:
    <<: *node
    command:
      - node
      - --config=/etc/strata/cluster/node2/strata.toml
      - --data-dir=/var/lib/strata
    environment:
      <<: *settings
      HEALTHCHECK_URL: https://127.0.0.1:2380/healthz
    ports: ["127.0.0.1:2380:2380"]
    volumes: ["data2:/var/lib/strata", "config:/etc/strata:ro"]

  strata3:
    <<: *node
    command:
      - node
      - --config=/etc/strata/cluster/node3/strata.toml
      - --data-dir=/var/lib/strata
    environment:
      <<: *settings
      HEALTHCHECK_URL: https://127.0.0.1:2381/healthz
    ports: ["127.0.0.1:2381:2381"]
    volumes: ["data3:/var/lib/strata", "config:/etc/strata:ro"]

volumes:
  config:
  data1:
  data2:
  data3:
