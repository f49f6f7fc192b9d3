version: 1
node-name: m-k8s
node-ip: "192.168.1.10"
kubelet-port: 10250
local-api-port: 6444
cluster:
  pod-network-cidr: 172.16.0.0/16
  service-cidr: 10.96.0.0/16
  service-dns-domain: cluster.local
control-plane:
  bind-port: 6443
  cert-extra-sans:
  - api.example.com
  store-client-port: 2379
  store-peer-port: 2380
