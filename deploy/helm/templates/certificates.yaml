{{- if .Values.tls.issuer }}
{{- $client := list "digital signature" "client auth" }}
{{- $certificates := dict "admin" (dict "commonName" "admin" "usages" $client) }}
{{- if not .Values.tls.secret }}
{{- $names := include "berth.hosts" (list . "" (prepend .Values.httpHosts "node.berth.internal")) | splitList "," }}
{{- $_ := set $certificates "node" (dict "commonName" "node.berth.internal" "dnsNames" $names "usages" (append $client "server auth")) }}
{{- end }}
{{- with .Values.gateway }}
{{- if and .enabled (not .clientSecret) }}
{{- $_ := set $certificates "gateway" (dict "commonName" "gateway" "usages" $client) }}
{{- end }}
{{- if and .enabled (not .tlsSecret) }}
{{- $names := include "berth.hosts" (list $ "-gateway" .hosts) | splitList "," }}
{{- $_ := set $certificates "gateway-server" (dict "dnsNames" $names "usages" (list "digital signature" "server auth")) }}
{{- end }}
{{- end }}
{{- range $name, $spec := $certificates }}
---
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  {{- include "berth.metadata" (list $ (print "-" $name) "") | nindent 2 }}
spec:
  secretName: {{ include "berth.tlsSecret" (list $ "" $name) }}
  issuerRef:
    name: {{ quote $.Values.tls.issuer }}
    kind: {{ $.Values.tls.issuerKind }}
  privateKey: { algorithm: ECDSA, size: 256, encoding: PKCS8 }
  # Renewal must come before BerthCertificateExpires, which fires 30 days ahead.
  duration: 2160h
  renewBefore: 1080h
  {{- toYaml $spec | nindent 2 }}
{{- end }}
{{- end }}
