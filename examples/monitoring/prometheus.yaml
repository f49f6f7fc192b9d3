# The configuration of a Prometheus that runs in a pod, as the ServiceAccount of rbac.yaml.
# Job names and the label metrics_path are those of kube-prometheus. Targets are found through Nodes,
# so a master that is lost stays a target, and `instance` is the node's name.
global:
  scrape_interval: 30s
  evaluation_interval: 30s
rule_files: [rules.yaml]
scrape_configs:
  - job_name: apiserver
    scheme: https
    kubernetes_sd_configs: [{role: node}]
    authorization: &token {credentials_file: /var/run/secrets/kubernetes.io/serviceaccount/token}
    tls_config: &verified {ca_file: /var/run/secrets/kubernetes.io/serviceaccount/ca.crt}
    relabel_configs:
      - &masters
        action: keep
        source_labels: [__meta_kubernetes_node_labelpresent_node_role_kubernetes_io_control_plane]
        regex: "true"
      - source_labels: &address [__meta_kubernetes_node_address_InternalIP]
        target_label: __address__
        replacement: $1:6443
    # The API server also shows the series of the next two jobs, which would count twice.
    metric_relabel_configs:
      - {action: drop, source_labels: [__name__], regex: (scheduler|workqueue|leader_election)_.*}
    # The ingress's series have a namespace of their own.
    honor_labels: true

  # These two have self-signed certificates, as in a cluster of kubeadm.
  - job_name: kube-scheduler
    scheme: https
    kubernetes_sd_configs: [{role: node}]
    authorization: *token
    tls_config: {insecure_skip_verify: true}
    relabel_configs:
      - *masters
      - {source_labels: *address, target_label: __address__, replacement: "$1:10259"}
  - job_name: kube-controller-manager
    scheme: https
    kubernetes_sd_configs: [{role: node}]
    authorization: *token
    tls_config: {insecure_skip_verify: true}
    relabel_configs:
      - *masters
      - {source_labels: *address, target_label: __address__, replacement: "$1:10257"}

  - job_name: kubelet
    scheme: https
    kubernetes_sd_configs: [{role: node}]
    authorization: *token
    tls_config: *verified
    honor_labels: true
    relabel_configs: &kubelet
      - {target_label: job, replacement: kubelet}
      - {source_labels: [__metrics_path__], target_label: metrics_path}
      - {source_labels: [__meta_kubernetes_node_name], target_label: node}
  - job_name: cadvisor
    scheme: https
    metrics_path: /metrics/cadvisor
    kubernetes_sd_configs: [{role: node}]
    authorization: *token
    tls_config: *verified
    honor_labels: true
    relabel_configs: *kubelet

  # The service proxy and the DNS server.
  - job_name: kube-proxy
    kubernetes_sd_configs: [{role: node}]
    relabel_configs:
      - {source_labels: *address, target_label: __address__, replacement: "$1:10249"}
