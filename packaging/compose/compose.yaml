# Three nodes with TLS, on one machine: docs/operate/compose.md.
name: skerry

x-image: &image
  image: ${SKERRY_IMAGE:-skerry:0.2.0}
  # No image is published, so one of this name in a registry would be a stranger's.
  pull_policy: never
  read_only: true
  cap_drop: [ALL]

x-node: &node
  <<: *image
  # For `skerry ctl`.
  environment:
    SKERRY_SCHEDULER_ADDR: node1,node2,node3
    SKERRY_CERTS: /certs
  depends_on:
    certs: {condition: service_completed_successfully}
  healthcheck:
    test: [CMD, /usr/bin/skerry, ctl, ready, --scheduler-addr=localhost]
    interval: 5s
    timeout: 10s
    start_period: 1m
  # Without a limit, each node would size itself for the whole machine.
  mem_limit: 2g
  tmpfs: [/tmp]
  restart: unless-stopped
  stop_grace_period: 30s

services:
  # Makes the certificates, and renews them at each `up`. Only this container has the authority's key.
  certs:
    <<: *image
    command: [cert, create, --dir=/certs, node1, node2, node3]
    healthcheck: {disable: true}
    volumes: ['certs:/certs', 'authority:/certs-authority']
  node1:
    <<: *node
    command: node --join node1,node2,node3 --addr 0.0.0.0:2379 --advertise-addr node1:2379 --certs /certs --data-dir /data
    volumes: ['node1:/data', 'certs:/certs:ro']
    # For this machine only: the web UI and the HTTP API, and etcd's API.
    ports:
      - 127.0.0.1:${SKERRY_PORT:-2379}:2379
      - 127.0.0.1:${SKERRY_ETCD_PORT:-20200}:20200
  node2:
    <<: *node
    command: node --join node1,node2,node3 --addr 0.0.0.0:2379 --advertise-addr node2:2379 --certs /certs --data-dir /data
    volumes: ['node2:/data', 'certs:/certs:ro']
  node3:
    <<: *node
    command: node --join node1,node2,node3 --addr 0.0.0.0:2379 --advertise-addr node3:2379 --certs /certs --data-dir /data
    volumes: ['node3:/data', 'certs:/certs:ro']

volumes:
  authority:
  certs:
  node1:
  node2:
  node3:
