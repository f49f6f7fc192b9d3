# What the charts of tests/cluster/hosts have in common, in one workload: no privileges, a claim, a service
# account that scrapes a node through the API server, and a load balancer.
apiVersion: v1
kind: ServiceAccount
metadata: {name: scraper}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata: {name: $NAMESPACE}
rules: [{apiGroups: [""], resources: [nodes/proxy], verbs: [get]}]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata: {name: $NAMESPACE}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: $NAMESPACE}
subjects: [{kind: ServiceAccount, name: scraper, namespace: $NAMESPACE}]
---
apiVersion: v1
kind: Service
metadata: {name: scraper}
spec: {type: LoadBalancer, selector: {app: scraper}, ports: [{port: 14403, targetPort: http}]}
---
apiVersion: apps/v1
kind: StatefulSet
metadata: {name: scraper}
spec:
  serviceName: scraper
  selector: {matchLabels: {app: scraper}}
  volumeClaimTemplates:
    - metadata: {name: data}
      spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 8Mi}}}
  template:
    metadata: {labels: {app: scraper}}
    spec:
      serviceAccountName: scraper
      nodeSelector: {kubernetes.io/hostname: w2-k8s}
      terminationGracePeriodSeconds: 1
      securityContext: {runAsUser: 999, runAsNonRoot: true, fsGroup: 999}
      containers:
        - name: main
          image: $IMAGE
          securityContext: {readOnlyRootFilesystem: true, capabilities: {drop: [ALL]}}
          ports: [{name: http, containerPort: 8080}]
          volumeMounts: [{name: data, mountPath: /data}]
          command:
            - sh
            - -ec
            - |
              cd /var/run/secrets/kubernetes.io/serviceaccount
              curl -sSf --cacert ca.crt -H "Authorization: Bearer $(cat token)" -o /data/index.html \
                https://kubernetes.default.svc/api/v1/nodes/w1-k8s/proxy/metrics/cadvisor
              exec httpd -f -p 8080 -h /data
