# SPDX-License-Identifier: Apache-2.0
# The OpenTelemetry Collector, which prints what it receives. nginx in front of it requires the host name and a key, as a vendor does.
apiVersion: v1
kind: ConfigMap
metadata: {name: collector, namespace: tools}
data:
  collector.yaml: |
    receivers:
      otlp:
        protocols: {grpc: {endpoint: "127.0.0.1:14317"}, http: {endpoint: "127.0.0.1:14318"}}
    exporters:
      debug: {verbosity: detailed, sampling_initial: 1000, sampling_thereafter: 1}
    service:
      telemetry: {logs: {sampling: {enabled: false}}}
      pipelines:
        traces: {receivers: [otlp], exporters: [debug]}
        logs: {receivers: [otlp], exporters: [debug]}
  nginx.conf: |
    daemon off; master_process off; pid /nginx.pid; events {}
    http {
      map_hash_bucket_size 128;
      map "$host $http_api_key" $is_refused { "collector.tools.svc.cluster.local secret" 0; default 1; }
      log_format refusal 'refused $host $request';
      access_log /dev/stdout refusal if=$is_refused;
      server {
        listen 4317 http2;
        if ($is_refused) { return 401; }
        location / { grpc_pass 127.0.0.1:14317; }
      }
      server {
        listen 4318;
        if ($is_refused) { return 401; }
        location / { proxy_pass http://127.0.0.1:14318; }
      }
    }
---
apiVersion: v1
kind: Service
metadata: {name: collector, namespace: tools}
spec:
  selector: {app: collector}
  ports: [{name: grpc, port: 4317}, {name: http, port: 4318}]
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: collector, namespace: tools}
spec:
  selector: {matchLabels: {app: collector}}
  template:
    metadata: {labels: {app: collector}}
    spec:
      containers:
      - name: collector
        image: registry.invalid/curl:1
        command: [otelcol, --config, /config/collector.yaml]
        volumeMounts: [{name: config, mountPath: /config}]
      - name: front
        image: registry.invalid/curl:1
        command: [nginx, -e, stderr, -c, /config/nginx.conf]
        readinessProbe: {tcpSocket: {port: 4317}, periodSeconds: 1}
        volumeMounts: [{name: config, mountPath: /config}]
      volumes: [{name: config, configMap: {name: collector}}]
