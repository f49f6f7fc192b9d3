# Values for CoreDNS' helm chart, in place of the built-in DNS server. The chart takes the Service
# kube-dns over, and with it the address that pods are given:
#   helm install coredns coredns/coredns -n kube-system --take-ownership --force-conflicts -f coredns-values.yaml
# Without `--disable coredns`, first: kubectl -n kube-system delete deployment coredns
k8sAppLabelOverride: kube-dns
service:
  name: kube-dns
