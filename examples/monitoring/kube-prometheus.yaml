# What kube-prometheus needs to find the scheduler, the controllers and the service proxy.
# Its ServiceMonitors select these Services, which select the pods that stand for Kijabi's roles.
apiVersion: v1
kind: Service
metadata:
  name: kube-scheduler-metrics
  namespace: kube-system
  labels: {app.kubernetes.io/name: kube-scheduler}
spec:
  clusterIP: None
  selector: {component: kube-scheduler}
  ports: [{name: https-metrics, port: 10259}]
---
apiVersion: v1
kind: Service
metadata:
  name: kube-controller-manager-metrics
  namespace: kube-system
  labels: {app.kubernetes.io/name: kube-controller-manager}
spec:
  clusterIP: None
  selector: {component: kube-controller-manager}
  ports: [{name: https-metrics, port: 10257}]
---
apiVersion: v1
kind: Service
metadata:
  name: kube-proxy-metrics
  namespace: kube-system
  labels: {app.kubernetes.io/name: kube-proxy}
spec:
  clusterIP: None
  selector: {k8s-app: kube-proxy}
  ports: [{name: metrics, port: 10249}]
---
apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
metadata: {name: kube-proxy, namespace: monitoring}
spec:
  jobLabel: app.kubernetes.io/name
  namespaceSelector: {matchNames: [kube-system]}
  selector: {matchLabels: {app.kubernetes.io/name: kube-proxy}}
  endpoints: [{port: metrics}]
