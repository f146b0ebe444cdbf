# SPDX-License-Identifier: Apache-2.0
# The pods that the guides use: see docs/guides/README.md. The lab has the same ones built in.
apiVersion: v1
kind: Namespace
metadata: {name: shop, labels: {istio.io/dataplane-mode: ambient}}
---
apiVersion: v1
kind: Namespace
metadata: {name: strict, labels: {istio.io/dataplane-mode: ambient}}
---
apiVersion: v1
kind: Namespace
metadata: {name: outside}
---
apiVersion: v1
kind: ServiceAccount
metadata: {name: client, namespace: shop}
---
apiVersion: v1
kind: Pod
metadata: {name: client, namespace: shop, labels: {app: client}}
spec:
  serviceAccountName: client
  terminationGracePeriodSeconds: 1
  containers: [{name: curl, image: docker.io/curlimages/curl:8.16.0, command: [sleep, infinity]}]
---
apiVersion: v1
kind: ServiceAccount
metadata: {name: stranger, namespace: shop}
---
apiVersion: v1
kind: Pod
metadata: {name: stranger, namespace: shop, labels: {app: stranger}}
spec:
  serviceAccountName: stranger
  terminationGracePeriodSeconds: 1
  containers: [{name: curl, image: docker.io/curlimages/curl:8.16.0, command: [sleep, infinity]}]
---
apiVersion: v1
kind: ServiceAccount
metadata: {name: legacy, namespace: outside}
---
apiVersion: v1
kind: Pod
metadata: {name: legacy, namespace: outside, labels: {app: legacy}}
spec:
  serviceAccountName: legacy
  terminationGracePeriodSeconds: 1
  containers: [{name: curl, image: docker.io/curlimages/curl:8.16.0, command: [sleep, infinity]}]
---
apiVersion: v1
kind: ServiceAccount
metadata: {name: web, namespace: shop}
---
apiVersion: v1
kind: Pod
metadata: {name: web-a, namespace: shop, labels: {app: web}}
spec:
  serviceAccountName: web
  containers:
  - name: app
    image: registry.invalid/culvert/app:0.3.0
    env: [{name: POD_NAME, value: web-a}]
    readinessProbe: {httpGet: {path: /healthz, port: 8080}}
---
apiVersion: v1
kind: Pod
metadata: {name: web-b, namespace: shop, labels: {app: web}}
spec:
  serviceAccountName: web
  containers:
  - name: app
    image: registry.invalid/culvert/app:0.3.0
    env: [{name: POD_NAME, value: web-b}]
    readinessProbe: {httpGet: {path: /healthz, port: 8080}}
---
apiVersion: v1
kind: Service
metadata: {name: web, namespace: shop}
spec:
  selector: {app: web}
  ports: [{name: http, port: 80, targetPort: 8080}]
---
apiVersion: v1
kind: Service
metadata: {name: web-headless, namespace: shop}
spec:
  clusterIP: None
  selector: {app: web}
  ports: [{name: http, port: 80, targetPort: 8080}]
---
apiVersion: v1
kind: ServiceAccount
metadata: {name: vault, namespace: shop}
---
apiVersion: v1
kind: Pod
metadata: {name: vault, namespace: shop, labels: {app: vault}}
spec:
  serviceAccountName: vault
  containers:
  - name: app
    image: registry.invalid/culvert/app:0.3.0
    env: [{name: POD_NAME, value: vault}]
    readinessProbe: {httpGet: {path: /healthz, port: 8080}}
---
apiVersion: v1
kind: Service
metadata: {name: vault, namespace: shop}
spec:
  selector: {app: vault}
  ports: [{name: http, port: 80, targetPort: 8080}]
---
apiVersion: v1
kind: ServiceAccount
metadata: {name: ledger, namespace: strict}
---
apiVersion: v1
kind: Pod
metadata: {name: ledger, namespace: strict, labels: {app: ledger}}
spec:
  serviceAccountName: ledger
  containers:
  - name: app
    image: registry.invalid/culvert/app:0.3.0
    env: [{name: POD_NAME, value: ledger}]
    readinessProbe: {httpGet: {path: /healthz, port: 8080}}
---
apiVersion: v1
kind: Service
metadata: {name: ledger, namespace: strict}
spec:
  selector: {app: ledger}
  ports: [{name: http, port: 80, targetPort: 8080}]
---
# Only the client may use the vault.
apiVersion: security.istio.io/v1
kind: AuthorizationPolicy
metadata: {name: vault-clients, namespace: shop}
spec:
  selector: {matchLabels: {app: vault}}
  action: ALLOW
  rules:
  - from: [{source: {principals: [cluster.local/ns/shop/sa/client]}}]
---
apiVersion: security.istio.io/v1
kind: PeerAuthentication
metadata: {name: default, namespace: strict}
spec: {mtls: {mode: STRICT}}
