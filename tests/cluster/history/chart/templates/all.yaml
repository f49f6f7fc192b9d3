{{- $old := lookup "v1" "Secret" .Release.Namespace "db" }}
apiVersion: v1
kind: Secret
metadata: {name: db}
data:
  PGPASSWORD: {{ if $old }}{{ $old.data.PGPASSWORD }}{{ else }}{{ randAlphaNum 24 | b64enc }}{{ end }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata: {name: {{ .Release.Namespace }}}
rules: [{apiGroups: [""], resources: [nodes], verbs: [get]}]
---
apiVersion: v1
kind: Service
metadata: {name: db}
spec: {selector: {app: db}, ports: [{port: {{ .Values.port | default 5432 }}, targetPort: 5432}]}
---
apiVersion: apps/v1
kind: StatefulSet
metadata: {name: db, labels: {revision: "{{ .Release.Revision }}"}}
spec:
  selector: {matchLabels: {app: db}}
  persistentVolumeClaimRetentionPolicy: {whenDeleted: Delete}
  volumeClaimTemplates:
  - metadata: {name: data}
    spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 128Mi}}}
  template:
    metadata: {labels: {app: db}}
    spec:
      securityContext: {runAsUser: 65534}
      containers:
      - name: main
        image: postgres:debian
        envFrom: [{secretRef: {name: db}}]
        volumeMounts: [{name: data, mountPath: /data}]
        readinessProbe: {tcpSocket: {port: 5432}, periodSeconds: 1}
        command:
        - sh
        - -ec
        - |
          if [ ! -d /data/pg ]; then
            echo "$PGPASSWORD" >/tmp/password
            initdb --no-sync --pwfile=/tmp/password --auth=scram-sha-256 /data/pg
            echo "host all all all scram-sha-256" >>/data/pg/pg_hba.conf
          fi
          exec postgres -D /data/pg -h 0.0.0.0 -k /tmp
---
apiVersion: batch/v1
kind: Job
metadata: {name: migrate, annotations: {helm.sh/hook: post-install}}
spec:
  template:
    spec:
      restartPolicy: Never
      containers:
      - name: main
        image: postgres:debian
        envFrom: [{secretRef: {name: db}}]
        command: [sh, -c, "until psql -h db -U nobody postgres -c 'create table orders (item text)'; do sleep 1; done"]
