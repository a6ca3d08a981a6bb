{{- /* The folder `monitoring` is a link to deploy/monitoring. */}}
{{- $missing := "the chart has no monitoring files; restore the symbolic link deploy/helm/monitoring to ../monitoring" }}
{{- with .Values.monitoring }}
{{- if .podMonitor }}
{{- $jobs := dict "node" "berth" }}
{{- if $.Values.gateway.enabled }}
{{- $jobs = set $jobs "gateway" "berth-gateway" }}
{{- end }}
{{- range $component, $job := $jobs }}
---
apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata:
  {{- include "berth.metadata" (list $ (print "-" $component) $component) | nindent 2 }}
    {{- with $.Values.monitoring.labels }}{{ toYaml . | nindent 4 }}{{ end }}
spec:
  selector:
    matchLabels: {{- include "berth.labels" (list $ $component) | nindent 6 }}
  podMetricsEndpoints:
    - port: metrics
      interval: 15s
      # The rules and the dashboard need these labels. A pod's name, unlike its address, survives a restart.
      relabelings:
        - { action: replace, targetLabel: job, replacement: {{ $job }} }
        - action: replace
          targetLabel: cluster
          replacement: {{ $.Values.monitoring.cluster | default (printf "%s/%s" $.Release.Namespace (include "berth.name" $)) | quote }}
        - { action: replace, targetLabel: instance, sourceLabels: [__meta_kubernetes_pod_name] }
{{- end }}
{{- end }}
{{- if .rules }}
---
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata:
  {{- include "berth.metadata" (list $ "" "") | nindent 2 }}
    {{- with .labels }}{{ toYaml . | nindent 4 }}{{ end }}
spec:
  {{- $.Files.Get "monitoring/alerts.yaml" | required $missing | nindent 2 }}
{{- end }}
{{- if .dashboard }}
---
apiVersion: v1
kind: ConfigMap
metadata:
  {{- include "berth.metadata" (list $ "-dashboard" "") | nindent 2 }}
    grafana_dashboard: "1"
data:
  berth.json: {{ $.Files.Get "monitoring/dashboard.json" | required $missing | quote }}
{{- end }}
{{- end }}
