# SPDX-License-Identifier: Apache-2.0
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
# Denies `stranger` access to the greeting port of the web servers only.
apiVersion: security.istio.io/v1
kind: AuthorizationPolicy
metadata: {name: web-refuses-stranger, namespace: shop}
spec:
  selector: {matchLabels: {app: web}}
  action: DENY
  rules:
  - from: [{source: {principals: [cluster.local/ns/shop/sa/stranger]}}]
    to: [{operation: {ports: ["9001"]}}]
---
apiVersion: security.istio.io/v1
kind: PeerAuthentication
metadata: {name: default, namespace: strict}
spec: {mtls: {mode: STRICT}}
