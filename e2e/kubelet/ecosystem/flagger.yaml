# SPDX-License-Identifier: Apache-2.0
# Flagger, and a site that answers with the status and the text in its environment.
apiVersion: apps/v1
kind: Deployment
metadata: {name: flagger, namespace: flagger-system}
spec:
  selector: {matchLabels: {app: flagger}}
  template:
    metadata: {labels: {app: flagger}}
    spec:
      serviceAccountName: flagger
      containers:
      - name: flagger
        image: registry.invalid/curl:1
        command: [flagger, -mesh-provider=istio, -metrics-server=http://prometheus.istio-system:9090, -control-loop-interval=2s]
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: site, namespace: shop}
spec:
  selector: {matchLabels: {app: site}}
  template:
    metadata: {labels: {app: site}}
    spec:
      terminationGracePeriodSeconds: 2
      containers:
      - name: nginx
        image: registry.invalid/curl:1
        env: [{name: STATUS, value: "200"}, {name: TEXT, value: one}]
        command:
        - sh
        - -c
        - |
          echo "daemon off; master_process off; pid /nginx.pid; events {}
            http { access_log off; server { listen 8080; return $STATUS $TEXT; } }" >/nginx.conf
          exec nginx -e stderr -c /nginx.conf
        ports: [{containerPort: 8080}]
        readinessProbe: {tcpSocket: {port: 8080}, periodSeconds: 1}
