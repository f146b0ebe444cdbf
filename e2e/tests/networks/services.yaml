# SPDX-License-Identifier: Apache-2.0
# Services for the tests, in both clusters. `any` has no preference between web-a and web-b.
apiVersion: v1
kind: Service
metadata: {name: any, namespace: shop, labels: {istio.io/global: "true"}}
spec: {selector: {app: web}, clusterIP: 10.96.0.40, ports: [{name: http, port: 80, targetPort: 8080}]}
---
apiVersion: v1
kind: Service
metadata: {name: books, namespace: shop, labels: {mirror.linkerd.io/exported: "true"}}
spec: {selector: {app: web}, clusterIP: 10.96.0.41, ports: [{name: http, port: 80, targetPort: 8080}]}
---
apiVersion: v1
kind: Service
metadata: {name: catalog, namespace: shop, labels: {mirror.linkerd.io/federated: member}}
spec: {selector: {app: web}, clusterIP: 10.96.0.42, ports: [{name: http, port: 80, targetPort: 8080}]}
