# SPDX-License-Identifier: Apache-2.0
apiVersion: policy.linkerd.io/v1beta3
kind: Server
metadata: {name: public, namespace: shop}
spec: {podSelector: {matchLabels: {app: public}}, port: 8080}
---
apiVersion: policy.linkerd.io/v1beta3
kind: HTTPRoute
metadata: {name: closed, namespace: shop}
spec: {parentRefs: [{group: policy.linkerd.io, kind: Server, name: public}], rules: [{matches: [{path: {value: /admin}}]}]}
---
apiVersion: policy.linkerd.io/v1beta3
kind: HTTPRoute
metadata: {name: open, namespace: shop}
spec: {parentRefs: [{group: policy.linkerd.io, kind: Server, name: public}], rules: [{matches: [{path: {value: /healthz}}]}]}
---
apiVersion: policy.linkerd.io/v1alpha1
kind: AuthorizationPolicy
metadata: {name: open, namespace: shop}
spec: {targetRef: {group: policy.linkerd.io, kind: HTTPRoute, name: open}, requiredAuthenticationRefs: []}
