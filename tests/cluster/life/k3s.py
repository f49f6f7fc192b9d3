"""The files that a k3s server leaves behind, by its source. No k3s runs."""

K3S = "/var/lib/rancher/k3s/server"
# k3s' keys and kubeconfig, and an etcd with its data directory.
LIKE_K3S = f"""
mkdir -p {K3S}/tls {K3S}/db/snapshots; cd {K3S}/tls
new() {{ openssl req -x509 -nodes -config /dev/null -newkey ec -pkeyopt ec_paramgen_curve:P-256 \
    -keyout $1.key -out $1.crt "${{@:2}}"; }}
for it in server-ca client-ca; do
    new $it -subj /CN=k3s-$it -addext basicConstraints=critical,CA:TRUE -addext keyUsage=keyCertSign
done
new serving-kube-apiserver -subj /CN=kube-apiserver -CA server-ca.crt -CAkey server-ca.key \
    -addext subjectAltName=DNS:kubernetes.default.svc.${{DOMAIN:-cluster.local}},DNS:kubernetes-vip,IP:127.0.0.1
new listener -subj /CN=k3s -addext subjectAltName=DNS:kubernetes,DNS:learned.example
printf '{{"metadata": {{"creationTimestamp": null}}, "data": {{"tls.crt": "%s"}}}}' \
    $(base64 -w0 listener.crt) >dynamic-cert.json
new admin -subj /O=system:masters/CN=system:admin -CA client-ca.crt -CAkey client-ca.key \
    -addext extendedKeyUsage=clientAuth
openssl genrsa -traditional -out service.key 2048
export KUBECONFIG=/etc/rancher/k3s/k3s.yaml
kubectl config set-cluster default --server https://127.0.0.1:6443 --certificate-authority server-ca.crt
kubectl config set-credentials default --client-certificate admin.crt --client-key admin.key
kubectl config set-context default --cluster default --user default
kubectl config use-context default
setsid --fork flock /run/etcd.lock sh -c 'echo $$ >/run/etcd.pid; exec etcd --data-dir {K3S}/db/etcd' &>/dev/null
"""
