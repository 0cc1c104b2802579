# A three-node cluster on one host. See docs/containers.md.
#
# Clients connect to the address that each node advertises. Every node has its own port, published
# under the same number, so those addresses also work on the host, given this line in /etc/hosts:
#
#   127.0.0.1 strata1 strata2 strata3
#
# Do not add depends_on between nodes: in a new cluster, none is healthy until all have started.
name: stratakv

x-node: &node
  build:
    context: ../..
    dockerfile: packaging/docker/Dockerfile
  restart: unless-stopped
  # Time to transfer leadership and flush, even on a slow disk.
  stop_grace_period: 60s
  read_only: true
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]

# Settings for all nodes (docs/settings.md).
x-settings: &settings
  STRATA_LOG_LEVEL: info
  # Otherwise each node would size itself for the whole host.
  STRATA_SERVER_MEMORY_LIMIT: 1GiB

x-initial-cluster: &initial-cluster --initial-cluster=1=strata1:2379,2=strata2:2380,3=strata3:2381

# The image's health check requests HEALTHCHECK_URL every five seconds.
services:
  strata1:
    <<: *node
    command:
      - node
      - --id=1
      - --addr=0.0.0.0:2379
      - --advertise-addr=strata1:2379
      - --data-dir=/var/lib/strata
      - *initial-cluster
    environment:
      <<: *settings
      HEALTHCHECK_URL: http://127.0.0.1:2379/healthz
    ports: ["127.0.0.1:2379:2379"]
    volumes: ["data1:/var/lib/strata"]

  strata2:
    <<: *node
    command:
      - node
      - --id=2
      - --addr=0.0.0.0:2380
      - --advertise-addr=strata2:2380
      - --data-dir=/var/lib/strata
      - *initial-cluster
    environment:
      <<: *settings
      HEALTHCHECK_URL: http://127.0.0.1:2380/healthz
    ports: ["127.0.0.1:2380:2380"]
    volumes: ["data2:/var/lib/strata"]

  strata3:
    <<: *node
    command:
      - node
      - --id=3
      - --addr=0.0.0.0:2381
      - --advertise-addr=strata3:2381
      - --data-dir=/var/lib/strata
      - *initial-cluster
    environment:
      <<: *settings
      HEALTHCHECK_URL: http://127.0.0.1:2381/healthz
    ports: ["127.0.0.1:2381:2381"]
    volumes: ["data3:/var/lib/strata"]

volumes:
  data1:
  data2:
  data3:
