# Lets the Prometheus operator scrape the pods of kubernetes.yaml. The operator ignores their annotations.
# Give this object the labels that the podMonitorSelector of your Prometheus asks for. Its job is NAMESPACE/ticker.
#
# A ServiceMonitor would set the label "service" to the name of the Kubernetes service, and rename swimring's label to
# "exported_service". The alerts could then not tell your services apart.
apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata:
  name: ticker
spec:
  selector:
    matchLabels: { app: ticker }
  podMetricsEndpoints:
    - port: admin
      path: /metrics
      honorLabels: true # keeps "service" even if your Prometheus adds a label of that name to all targets
