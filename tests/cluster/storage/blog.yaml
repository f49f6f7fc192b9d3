# A blog in three tiers: a reverse proxy, an application, and a database with a password and a claim.
apiVersion: v1
kind: Secret
metadata: {name: database}
stringData: {REDISCLI_AUTH: only-for-this-test}
---
apiVersion: v1
kind: ConfigMap
metadata: {name: application}
data:
  posts: |
    #!/bin/sh
    echo
    [ "$REQUEST_METHOD" = GET ] || /usr/bin/redis-cli -h database-0.database rpush posts "$(cat)" >/dev/null
    /usr/bin/redis-cli -h database-0.database lrange posts 0 -1
---
apiVersion: apps/v1
kind: StatefulSet
metadata: {name: database}
spec:
  serviceName: database
  selector: {matchLabels: {app: database}}
  template:
    metadata: {labels: {app: database}}
    spec:
      nodeSelector: {kubernetes.io/hostname: w2-k8s}
      securityContext: {runAsUser: 999, fsGroup: 999}
      containers:
        - name: redis
          image: redis-server-redis-cli-redis-benchmark:1
          command: [redis-server, --dir, /data, --appendonly, "yes", --appendfsync, always]
          args: [--requirepass, $(REDISCLI_AUTH)]
          envFrom: [{secretRef: {name: database}}]
          readinessProbe: {tcpSocket: {port: 6379}, periodSeconds: 1}
          volumeMounts: [{name: data, mountPath: /data}]
  volumeClaimTemplates:
    - metadata: {name: data}
      spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 64Mi}}}
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: application}
spec:
  replicas: 2
  selector: {matchLabels: {app: application}}
  template:
    metadata: {labels: {app: application}}
    spec:
      terminationGracePeriodSeconds: 1
      containers:
        - name: httpd
          image: redis-server-redis-cli-redis-benchmark:1
          command: [httpd, -f, -h, /www]
          envFrom: [{secretRef: {name: database}}]
          volumeMounts: [{name: code, mountPath: /www/cgi-bin}]
      volumes: [{name: code, configMap: {name: application, defaultMode: 0755}}]
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: frontend}
spec:
  selector: {matchLabels: {app: frontend}}
  template:
    metadata: {labels: {app: frontend}}
    spec:
      containers:
        - name: proxy
          image: socat:1
          command: [socat, "TCP4-LISTEN:80,fork", "TCP4:application:80"]
---
apiVersion: v1
kind: Service
metadata: {name: database}
spec: {clusterIP: None, selector: {app: database}, ports: [{port: 6379}]}
---
apiVersion: v1
kind: Service
metadata: {name: application}
spec: {selector: {app: application}, ports: [{port: 80}]}
---
apiVersion: v1
kind: Service
metadata: {name: frontend}
spec: {type: NodePort, selector: {app: frontend}, ports: [{port: 80}]}
