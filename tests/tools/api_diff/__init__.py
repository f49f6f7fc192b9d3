"""Sends the same requests to kube-apiserver and to Kijabi, and sorts the differences."""
