# SPDX-License-Identifier: Apache-2.0
# Services that fail. The pod `bad` answers /unwell/bad with 500, and `good` with 200.
---
apiVersion: v1
kind: Namespace
metadata: {name: flaky, annotations: {linkerd.io/inject: enabled}}
---
apiVersion: v1
kind: ServiceAccount
metadata: {name: app, namespace: flaky}
---
apiVersion: v1
kind: Pod
metadata: {name: caller, namespace: flaky}
spec: {serviceAccountName: app, containers: [{name: app, image: culvert/app}]}
---
apiVersion: v1
kind: Pod
metadata: {name: good, namespace: flaky, labels: {app: good}}
spec: {serviceAccountName: app, containers: [{name: app, image: culvert/app, args: [web=8000], env: [{name: POD_NAME, value: good}]}]}
---
apiVersion: v1
kind: Pod
metadata: {name: bad, namespace: flaky, labels: {app: bad}}
spec: {serviceAccountName: app, containers: [{name: app, image: culvert/app, args: [web=8000], env: [{name: POD_NAME, value: bad}]}]}
---
apiVersion: v1
kind: List
items:
- apiVersion: v1
  kind: Service
  metadata: {name: good, namespace: flaky}
  spec: {selector: {app: good}, ports: &ports [{port: 80, targetPort: 8000}]}
- apiVersion: v1
  kind: Service
  metadata: {name: bad, namespace: flaky}
  spec: {selector: {app: bad}, ports: *ports}
- apiVersion: v1
  kind: Service
  metadata: {name: empty, namespace: flaky}
  spec: {selector: {app: none}, ports: *ports}
- apiVersion: v1
  kind: Service
  metadata: {name: split-to-empty, namespace: flaky}
  spec: {selector: {app: none}, ports: *ports}
- apiVersion: v1
  kind: Service
  metadata:
    name: circuit
    namespace: flaky
    annotations: &accrual
      balancer.linkerd.io/failure-accrual: consecutive
      balancer.linkerd.io/failure-accrual-consecutive-max-failures: "2"
      balancer.linkerd.io/failure-accrual-consecutive-min-penalty: 10m
      balancer.linkerd.io/failure-accrual-consecutive-max-penalty: 20m
  spec: {selector: {app: bad}, ports: *ports}
- apiVersion: v1
  kind: Service
  metadata: {name: split-to-bad, namespace: flaky, annotations: *accrual}
  spec: {selector: {app: none}, ports: *ports}
- apiVersion: v1
  kind: Service
  metadata: {name: grpc-circuit, namespace: flaky, annotations: *accrual}
  spec: {selector: {app: good}, ports: *ports}
- apiVersion: v1
  kind: Service
  metadata: {name: grpc-retry, namespace: flaky}
  spec: {selector: {app: good}, ports: *ports}
---
apiVersion: policy.linkerd.io/v1beta3
kind: HTTPRoute
metadata: {name: split-to-empty, namespace: flaky}
spec:
  parentRefs: [{group: core, kind: Service, name: split-to-empty, port: 80}]
  rules: [{backendRefs: [{name: good, port: 80, weight: 50}, {name: empty, port: 80, weight: 50}]}]
---
apiVersion: policy.linkerd.io/v1beta3
kind: HTTPRoute
metadata: {name: split-to-bad, namespace: flaky}
spec:
  parentRefs: [{group: core, kind: Service, name: split-to-bad, port: 80}]
  rules: [{backendRefs: [{name: good, port: 80, weight: 50}, {name: bad, port: 80, weight: 50}]}]
---
apiVersion: gateway.networking.k8s.io/v1
kind: GRPCRoute
metadata: {name: grpc-retry, namespace: flaky, annotations: {retry.linkerd.io/grpc: internal}}
spec:
  parentRefs: [{group: core, kind: Service, name: grpc-retry, port: 80}]
  rules: [{matches: [{method: {service: grpc}}]}]
