# An address inside the cluster for the built-in ingress, such as a tunnel needs. The ingress runs
# wherever an API server does. With --ingress-ports, change the target ports.
apiVersion: v1
kind: Service
metadata:
  name: ingress
  namespace: kube-system
spec:
  selector:
    component: kube-apiserver
    tier: control-plane
  ports:
    - {name: http, port: 80, targetPort: 80}
    - {name: https, port: 443, targetPort: 443}
