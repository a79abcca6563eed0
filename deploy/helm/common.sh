# shellcheck shell=bash
# The functions that the scripts in this directory share.

# The options of kubectl, and the limit for each wait in seconds.
options=()
timeout=600

fail() {
    echo "error: $*" >&2
    exit 1
}

kubectl() {
    command kubectl ${options[@]+"${options[@]}"} "$@"
}

# Usage: retry DESCRIPTION COMMAND...
# Repeats a command until it succeeds, and prints its output. Prints the last output as an error after the timeout.
retry() {
    local description=$1 deadline=$((SECONDS + timeout)) output
    shift
    until output=$("$@" 2>&1); do
        [ $SECONDS -lt $deadline ] || fail "timed out waiting for $description: $output"
        sleep 2
    done
    [ -z "$output" ] || echo "$output"
}

# Usage: find_release RELEASE
# Sets `selector` to the labels of the release's objects, `name` to the prefix of their names, and `namespace`.
find_release() {
    local found
    selector=app.kubernetes.io/name=flotilla,app.kubernetes.io/instance=$1
    found=$(kubectl get cronjobs --selector "$selector,app.kubernetes.io/component=cli" \
        --output 'jsonpath={.items[*].metadata.namespace} {.items[*].metadata.name}')
    read -r namespace name <<<"$found"
    [ -n "$name" ] || fail "there is no Flotilla release named $1 in this namespace"
    name=${name%-cli}
}

# Sets `cli` to the name of a Job whose pod has root's certificate, and deletes that Job when the script exits.
reserve_cli() {
    cli=$name-cli-$(printf '%04x%04x' $RANDOM $RANDOM)
    trap 'kubectl delete job "$cli" --ignore-not-found --wait=false >/dev/null' EXIT
}

# Creates the Job of `reserve_cli` unless it exists, and fails unless its pod is running. The pod has a limited
# lifetime, so a long script needs several.
start_cli() {
    kubectl get job "$cli" >/dev/null 2>&1 || kubectl create job "$cli" --from "cronjob/$name-cli" >/dev/null || return
    kubectl wait --for=condition=Ready pods --selector "job-name=$cli" --timeout 10s >/dev/null
}
