#!/usr/bin/env bash
# Pushes an image, rolls it out, and goes back to the previous revision if the rollout fails.
#
#   deploy.sh ARCHIVE IMAGE DEPLOYMENT CONTAINER
#
# ARCHIVE is what `docker save` wrote; IMAGE is REGISTRY/NAME:TAG. It needs skopeo and kubectl.
# NAMESPACE is the Deployment's (default: the kubeconfig's), ROLLOUT_TIMEOUT how long the new pods may
# take (default 5m). The exit status is 0 only if the new image runs.
set -euo pipefail
if [ $# -ne 4 ] || [[ ${2##*/} != *:* ]]; then
    echo "usage: $0 ARCHIVE REGISTRY/NAME:TAG DEPLOYMENT CONTAINER" >&2
    exit 2
fi
archive=$1 image=$2 deployment=deployment/$3 container=$4
kube() { kubectl ${NAMESPACE:+"--namespace=$NAMESPACE"} "$@"; }

before=$(kube get "$deployment" -o 'jsonpath={.metadata.annotations.deployment\.kubernetes\.io/revision}')

digest=$(mktemp)
trap 'rm -f "$digest"' EXIT
skopeo copy --quiet --digestfile "$digest" "docker-archive:$archive" "docker://$image"

# By digest, so that a tag that is pushed again changes neither this revision nor a later rollback to it.
kube set image "$deployment" "$container=$image@$(<"$digest")"
if kube rollout status "$deployment" --timeout="${ROLLOUT_TIMEOUT:-5m}"; then
    exit 0
fi

echo "The rollout of $image failed; going back to revision $before." >&2
kube rollout undo "$deployment" --to-revision="$before"
# This wait ends with the Deployment's progressDeadlineSeconds.
kube rollout status "$deployment"
exit 1
