# SPDX-License-Identifier: Apache-2.0
# A patch that makes the ingress gateway's pods serve the Gateway API Gateway `gateway`.
spec:
  strategy: {type: Recreate, rollingUpdate: null}
  template:
    metadata:
      labels: {gateway.networking.k8s.io/gateway-name: gateway}
    spec:
      serviceAccountName: gateway-custom-istio
      containers:
      - name: istio-proxy
        env: [{name: GATEWAY_NAME, value: gateway}]
