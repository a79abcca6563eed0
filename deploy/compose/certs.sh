#!/bin/sh
# The `certs` service. It manages the CAs in /ca, and the certificates in the volumes that are mounted at
# /nodes/HOSTNAME and /clients/USER.
set -eu
export FLOTILLA_CA_DIR=/ca

usage='usage: docker compose run --rm certs COMMAND

  create       Create the CAs and certificates that are missing.
  list         List all certificates with their expiry times.
  client USER  Issue a client certificate, and print it as a tar file. Needs "run -T".
  renew        Replace all certificates, but not the CAs.
  revoke       Revoke the certificate on standard input. Needs "run -T".
  revoke NAME  Replace the certificate in the volume of a node, gateway or user, and revoke the old one.
  rotate-ca    Create new CAs, and trust both old and new. Follow with renew and retire-ca.
  retire-ca    Stop trusting the old CAs.'

# Usage: issue_in DIR --if-missing | --overwrite
issue_in() {
    # CERT_HOSTS is a list of names, which may contain wildcards.
    # shellcheck disable=SC2086
    case $1 in
        /nodes/*) (set -f && flotilla cert create-node --certs-dir "$1" "$2" "${1##*/}" $CERT_HOSTS) ;;
        *) flotilla cert create-client --certs-dir "$1" "$2" "${1##*/}" ;;
    esac
    chmod g+r "$1"/*.key
}

# Usage: issue --if-missing | --overwrite
issue() {
    for dir in /nodes/* /clients/*; do
        issue_in "$dir" "$1"
    done
}

trust() {
    for dir in /nodes/* /clients/*; do
        flotilla cert trust --certs-dir "$dir"
    done
}

# Each step of a rotation relies on the previous one, and nodes poll their files every few seconds.
wait_for_nodes() {
    echo "waiting 10 s for the nodes to load the files"
    sleep 10
}

case "$#:${1-}" in
    1:create)
        # New CAs would not match the certificates that exist.
        for certificate in /nodes/*/node.crt; do
            if [ -e "$certificate" ] && [ ! -e /ca/ca.crt ]; then
                echo "the volume ca is empty, but $certificate exists; restore the volume from a backup" >&2
                exit 1
            fi
        done
        flotilla cert create-ca --if-missing
        issue --if-missing
        ;;
    1:list)
        for dir in /nodes/* /clients/*; do
            printf '\n%s\n' "$dir"
            flotilla cert list --certs-dir "$dir"
        done
        ;;
    2:client)
        flotilla cert create-client --certs-dir /tmp/client "$2" >/dev/null
        cd /tmp/client
        tar -c -- *
        ;;
    1:renew)
        issue --overwrite
        wait_for_nodes
        ;;
    1:revoke)
        flotilla cert revoke /dev/stdin
        trust
        ;;
    2:revoke)
        own=/nodes/$2 file=node.crt
        [ -d "$own" ] || own=/clients/$2 file=client.$2.crt
        # The owner needs its new certificate before the others reject the old one.
        cp "$own/$file" /tmp/old.crt
        issue_in "$own" --overwrite
        wait_for_nodes
        flotilla cert revoke /tmp/old.crt
        trust
        ;;
    1:rotate-ca | 1:retire-ca)
        flotilla cert "$1"
        trust
        wait_for_nodes
        ;;
    *)
        echo "$usage" >&2
        exit 2
        ;;
esac
