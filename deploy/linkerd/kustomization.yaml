# SPDX-License-Identifier: Apache-2.0
# Turns on Linkerd support: see docs/install-options.md.
apiVersion: kustomize.config.k8s.io/v1alpha1
kind: Component
resources:
- resources.yaml
patches:
- patch: |-
    apiVersion: apps/v1
    kind: Deployment
    metadata: {name: istiod, namespace: istio-system}
    spec:
      template:
        spec:
          containers:
          - name: discovery
            env:
            - {name: LINKERD_ENABLED, value: "true"}
            # Identity listens on this address, because the debug pages have port 8080 of the loopback address.
            - {name: POD_IP, valueFrom: {fieldRef: {fieldPath: status.podIP}}}
            ports:
            - {name: l5d-identity, containerPort: 8080}
            - {name: l5d-destination, containerPort: 8086}
            - {name: l5d-policy, containerPort: 8090}
            - {name: linkerd-inject, containerPort: 8443}
- patch: |-
    apiVersion: v1
    kind: Service
    metadata: {name: istiod, namespace: istio-system}
    spec:
      ports:
      - {name: linkerd-inject, port: 8443, targetPort: linkerd-inject, appProtocol: https}
- patch: |-
    apiVersion: apps/v1
    kind: DaemonSet
    metadata: {name: istio-cni-node, namespace: istio-system}
    spec:
      template:
        spec:
          containers:
          - name: install-cni
            env:
            - {name: LINKERD_ENABLED, value: "true"}
