# On kubeadm, the proxy is a systemd service, and has no Pod to discover. This
# Service borrows the addresses of kube-apiserver's Pods, which use the network
# of the same nodes.
apiVersion: v1
kind: Service
metadata:
  name: parallax-kubeadm
  labels: {parallax: kubeadm}
spec:
  clusterIP: None
  selector: {component: kube-apiserver}
  # kube-apiserver is not ready while its proxy is down.
  publishNotReadyAddresses: true
  ports:
    - {name: parallax, port: 23794}
