#!/bin/sh
# Installs Portolan on this machine and starts its agent.
#
# The shell reads everything up to the last brace before it runs any of it. So `curl ... | sh` does nothing if the
# download breaks off, and no program can read the rest of the script as its input.
{
set -eu

usage() {
    cat <<END
usage: sh install.sh [OPTION]...

On the first node, give no options. The script creates an encrypted cluster and prints the command for the next node.

  --from DIR|URL         where the packages are [default: the directory of this script]
  --join-token TOKEN     join a cluster with a token from "portolan join-token"
  --join HOST[:PORT]     an existing node to join
  --key KEY              the cluster's shared key, if it uses one [default: the one in /etc/portolan/key, if any]
  --advertise IP         the address that other nodes use to reach this one
  --public-address IP    the external address, if a provider or router translates it to the --advertise address
  --data-path-port PORT  the overlay's UDP port, the same on all nodes
  --no-encryption        do not encrypt the overlay of a new cluster
END
}

fail() {
    echo "install.sh: $*" >&2
    exit 1
}

from=$(dirname "$0") join='' key='' token='' settings='' encrypts=yes founds=''
while [ $# -gt 0 ]; do
    case $1 in
    -h | --help)
        usage
        exit
        ;;
    --no-encryption)
        encrypts=''
        shift
        continue
        ;;
    esac
    [ $# -ge 2 ] || fail "$1 needs a value; --help lists the options"
    case $1 in
    --from) from=${2%/} ;;
    --join) join=$2 ;;
    --join-token) token=$2 ;;
    --key) key=$2 ;;
    --advertise) settings="${settings}advertise = \"$2\"
" ;;
    --public-address) settings="${settings}public_address = \"$2\"
" ;;
    --data-path-port) settings="${settings}data_path_port = $2
" ;;
    *) fail "unknown option $1; --help lists the options" ;;
    esac
    shift 2
done
[ "$(id -u)" = 0 ] || fail "run it as root, for example with sudo"
machine=$(uname -m)
case $machine in
x86_64) deb=amd64 ;;
aarch64) deb=arm64 ;;
*) fail "there are no packages for $machine; build Portolan from source" ;;
esac
# An upgrade goes on. So does a machine without nft, whose agent then reports the lock.
if [ ! -d /var/lib/portolan ] && nft -t list table inet firewalld 2>/dev/null | grep -q '^.flags .*owner'; then
    fail "firewalld has locked its table, so Portolan cannot allow traffic to and from its tasks. Run this and try again:
    sed -i -e '/^NftablesTableOwner=/d' -e '1i NftablesTableOwner=no' /etc/firewalld/firewalld.conf && systemctl restart firewalld"
fi

dir=$(mktemp -d)
trap 'rm -rf "$dir"' EXIT
download() {
    curl -fsSL -o "$dir/$1" "$from/$1"
}
# get FILE: copies or downloads a package, checks its sum, and prints its path.
get() {
    case $from in
    http://* | https://*)
        download "$1" || fail "cannot download $from/$1"
        download SHA256SUMS || fail "cannot download $from/SHA256SUMS to check $1: put that file alongside the packages"
        ;;
    *)
        cp "$from/$1" "$dir" || fail "use --from to specify where the packages are"
        [ ! -e "$from/SHA256SUMS" ] || cp "$from/SHA256SUMS" "$dir" || fail "cannot read $from/SHA256SUMS"
        ;;
    esac
    [ ! -e "$dir/SHA256SUMS" ] || (cd "$dir" && sha256sum "$1" | grep -qxFf - SHA256SUMS) ||
        fail "$from/$1 does not match its checksum in SHA256SUMS, so nothing was installed: copy both files again from the same release"
    echo "$dir/$1"
}
# Runs apt-get, and waits up to ten minutes for its locks: a new machine often updates itself at its first boot. apt's own
# DPkg::Lock::Timeout does not cover the locks of the lists and of the downloads.
apt_get() {
    for try in $(seq 300); do
        status=0
        LC_ALL=C DEBIAN_FRONTEND=noninteractive apt-get "$@" 2>"$dir/errors" || status=$?
        if [ $status = 0 ] || ! grep -q 'Could not get lock' "$dir/errors"; then break; fi
        [ "$try" != 1 ] || echo "Waiting for another process to release the apt or dpkg lock: $(grep -m 1 'Could not get' "$dir/errors")" >&2
        sleep 2
    done
    cat "$dir/errors" >&2
    return "$status"
}
# Succeeds if an agent runs, and its program file has been replaced since it started.
is_outdated() {
    pid=$(systemctl show --value -p MainPID portolan 2>/dev/null) &&
        readlink "/proc/$pid/exe" | grep -q ' (deleted)$'
}
# A package reloads the agent itself when it replaces this file.
packaged() {
    stat -c '%i %z' /usr/bin/portolan 2>/dev/null || true
}
packaged_before=$(packaged)
if command -v apt-get >/dev/null; then
    package=$(get "portolan_$deb.deb")
    # apt reads packages as a user of its own.
    chmod 755 "$dir"
    # A fresh image has no lists of packages, or outdated ones.
    apt_get update -qq || echo "apt-get update failed. Trying the existing package lists." >&2
    apt_get install -y "$package" || fail "apt cannot install the package: fix the problem above and run this again"
elif command -v dnf >/dev/null; then
    package=$(get "portolan_$machine.rpm")
    dnf install -y "$package"
elif command -v zypper >/dev/null; then
    package=$(get "portolan_$machine.rpm")
    zypper --non-interactive install --allow-unsigned-rpm "$package"
else
    package=$(get "portolan_$machine.tar.gz")
    tar -xzf "$package" -C "$dir"
    install -m 755 "$dir/portolan" /usr/local/bin/portolan
    install -m 644 -t /etc/systemd/system "$dir"/portolan*.service
    mkdir -p /usr/local/share/licenses/portolan
    [ ! -d "$dir/licences" ] || cp -R "$dir/licences/." /usr/local/share/licenses/portolan
    command -v nft >/dev/null || echo "Also install nft: it blocks overlay traffic from outside the cluster." >&2
fi

config=/etc/portolan.toml
if [ -n "$key" ]; then
    mkdir -p /etc/portolan
    (umask 077 && echo "$key" >/etc/portolan/key)
elif [ -z "$token" ] && [ ! -e /etc/portolan/key ]; then
    [ -z "$join" ] || fail "--join needs a --join-token or the cluster's --key: \`portolan join-token\` prints it on node $join"
    if grep -qs '^key_file *= *"/etc/portolan/key"' $config; then
        portolan keygen /etc/portolan/key >/dev/null
    fi
fi
if [ -e $config ]; then
    echo "$config already exists and is left unchanged${token:+, except for the token}." >&2
else
    settings="${settings}docker_vips = \"always\"
ipv6_clients = \"auto\"
hold = \"30s\"
ingress_calls = \"deny\"
"
    [ -z "$join" ] || settings="${settings}join = [\"$join\"]
"
    if [ -n "$token" ]; then
        printf '%s' "$settings" >$config
    elif [ -e /etc/portolan/key ]; then
        printf 'key_file = "/etc/portolan/key"\n%s' "$settings" >$config
    else
        printf 'new_cluster = true\n%s' "$settings" >$config
        founds=yes
    fi
fi
if [ -n "$token" ]; then
    # The token replaces an earlier one, which may have expired.
    rest=$(grep -Ev '^(join_token|new_cluster) *=' $config || true)
    chmod 600 $config
    printf 'join_token = "%s"\n%s\n' "$token" "$rest" >$config
fi
portolan check --config /etc/portolan.toml || fail "fix /etc/portolan.toml and run this again"

if [ ! -d /run/systemd/system ]; then
    echo "systemd is not running on this machine. Start the agent with: portolan agent --config /etc/portolan.toml"
    [ -z "$founds" ] || [ -z "$encrypts" ] || echo "Then encrypt the overlay with: portolan encryption on"
    exit
fi
systemctl daemon-reload
# A running agent reads a token only when it starts.
[ -z "$token" ] || ! systemctl is-active --quiet portolan || systemctl restart portolan || true
if is_outdated; then
    [ "$(packaged)" != "$packaged_before" ] || systemctl reload portolan || true
    # The agent gives the new program 30 s to check itself.
    for try in $(seq 60); do
        is_outdated || break
        [ "$try" != 60 ] || fail "the agent is still running the old binary: \`portolan status\` says why"
        sleep 1
    done
fi
if ! systemctl enable --now portolan; then
    journalctl --no-pager -n 20 -u portolan >&2 || true
    fail "the agent failed to start: its last log messages are above"
fi
if [ -n "$founds" ] && [ -n "$encrypts" ] && ! portolan encryption on >/dev/null; then
    echo "The overlay is not encrypted. Fix the problem above and run: portolan encryption on" >&2
fi
portolan status
echo
case $from in
# The next node has no copy of this script.
http://* | https://*) next="curl -fsSL $from/install.sh | sh -s -- --from $from" ;;
*) next='sh install.sh' ;;
esac
if commands=$(portolan join-token 2>/dev/null); then
    echo "$commands" | sed "s#  sh install.sh #  $next #"
else
    echo "To add another node, run \`portolan join-token\` on a signer. \`portolan identity\` lists the signers."
fi
exit
}
