# SPDX-License-Identifier: Apache-2.0
# Pebble, and a DNS server that resolves every name to the gateway. acme.sh creates the Secret `pebble` and the ConfigMap `gateway`.
apiVersion: v1
kind: ConfigMap
metadata: {name: pebble, namespace: acme}
data:
  pebble.json: |
    {"pebble": {
      "listenAddress": ":14000", "managementListenAddress": ":14001", "httpPort": 80, "tlsPort": 443,
      "certificate": "/tls/tls.crt", "privateKey": "/tls/tls.key"
    }}
---
apiVersion: v1
kind: Service
metadata: {name: pebble, namespace: acme}
spec:
  selector: {app: pebble}
  ports: [{name: https, port: 14000}, {name: https-management, port: 14001}]
---
apiVersion: v1
kind: Pod
metadata: {name: pebble, namespace: acme, labels: {app: pebble}}
spec:
  containers:
  - name: pebble
    image: pebble
    command: [pebble, -config=/config/pebble.json, "-dnsserver=127.0.0.1:8053"]
    env:
    - {name: PEBBLE_VA_NOSLEEP, value: "1"}
    - {name: PEBBLE_WFE_NONCEREJECT, value: "0"}
    readinessProbe: {tcpSocket: {port: 14000}, periodSeconds: 1}
    volumeMounts: [{name: config, mountPath: /config}, {name: tls, mountPath: /tls}]
  - name: dns
    image: pebble-challtestsrv
    command: [pebble-challtestsrv, -defaultIPv4=$(ADDRESS), -defaultIPv6=, -http01=, -https01=, -tlsalpn01=]
    envFrom: [{configMapRef: {name: gateway}}]
    readinessProbe: {tcpSocket: {port: 8053}, periodSeconds: 1}
  volumes:
  - {name: config, configMap: {name: pebble}}
  - {name: tls, secret: {secretName: pebble}}
