{{- with .Values.maintenance }}
{{- if .args }}
{{- $node := printf "%s-%d" (include "berth.name" $) (int .ordinal) }}
{{- $volumes := list (dict "name" "data" "persistentVolumeClaim" (dict "claimName" (print "data-" $node))) }}
{{- $env := list (dict "name" "BERTH_DATA_DIR" "value" "/var/lib/berth") (dict "name" "BERTH_NODE_NAME" "value" $node) }}
{{- if $.Values.backup.to }}
{{- $env = append $env (dict "name" "BERTH_BACKUP_CREDENTIAL" "value" $.Values.backup.credential) }}
{{- end }}
{{- with regexFind "(?m)^[^#\\n]*\\bcloud[\"']?\\s*=\\s*[\"']+[A-Za-z]+" $.Values.config }}
{{- $env = append $env (dict "name" "BERTH_CLOUD" "value" (regexFind "[A-Za-z]+$" .)) }}
{{- end }}
{{- if include "berth.nodeSecret" $ }}
{{- $env = append $env (dict "name" "BERTH_TLS" "value" "/etc/berth/tls") }}
{{- end -}}
apiVersion: batch/v1
kind: Job
metadata:
  {{- include "berth.metadata" (list $ (printf "-maintenance-%d" $.Release.Revision) "maintenance") | nindent 2 }}
spec:
  backoffLimit: 0
  template:
    {{- include "berth.nodePod" (dict "root" $ "component" "maintenance" "args" .args "env" $env "volumes" $volumes) | nindent 4 }}
{{- if eq (first .args) "restore" }}
---
# A restore needs an empty volume. The StatefulSet later finds this claim by its name.
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: data-{{ $node }}
  namespace: {{ quote $.Release.Namespace }}
  labels: {{- include "berth.labels" (list $ "node") | nindent 4 }}
  annotations:
    helm.sh/resource-policy: keep
spec: {{- include "berth.claimSpec" $ | nindent 2 }}
{{- end }}
{{- end }}
{{- end }}
