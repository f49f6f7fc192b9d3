# Three members without TLS, for clients on this machine and on this project's network.
#   docker load -i kijabi-*.oci.tar && docker compose up --wait
#   kijabi kv status --endpoints 127.0.0.1:2379,127.0.0.1:22379,127.0.0.1:32379
x-member: &member
  image: localhost/kijabi:0.5.0
  restart: unless-stopped
  environment:
    ETCD_DATA_DIR: /data
    ETCD_LISTEN_CLIENT_URLS: http://0.0.0.0:2379
    ETCD_LISTEN_PEER_URLS: http://0.0.0.0:2380
    ETCD_INITIAL_CLUSTER: m1=http://m1:2380,m2=http://m2:2380,m3=http://m3:2380
    ETCD_COMPACT_NEAR_QUOTA: "true"
  healthcheck:
    test: [CMD, kijabi, kv, status]
    interval: 5s

services:
  m1:
    <<: *member
    command: store --name m1 --advertise-client-urls http://m1:2379 --initial-advertise-peer-urls http://m1:2380
    ports: ["127.0.0.1:2379:2379"]
    volumes: ["m1:/data"]
  m2:
    <<: *member
    command: store --name m2 --advertise-client-urls http://m2:2379 --initial-advertise-peer-urls http://m2:2380
    ports: ["127.0.0.1:22379:2379"]
    volumes: ["m2:/data"]
  m3:
    <<: *member
    command: store --name m3 --advertise-client-urls http://m3:2379 --initial-advertise-peer-urls http://m3:2380
    ports: ["127.0.0.1:32379:2379"]
    volumes: ["m3:/data"]

volumes: {m1: {}, m2: {}, m3: {}}
