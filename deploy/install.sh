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

On the first node, give no options. It founds an encrypted cluster, and prints the command for the next node.

  --from DIR|URL         where the packages are [default: the directory of this script]
  --join-token TOKEN     join a cluster with the token that "portolan join-token" has printed there
  --join HOST[:PORT]     a node of the cluster
  --key KEY              the key of a cluster that has a shared one [default: the one in /etc/portolan/key, if any]
  --advertise IP         the address at which the other nodes reach this one
  --public-address IP    that address, if a provider or router translates it into the one of --advertise
  --data-path-port PORT  the UDP port of the overlay, the same on all nodes
  --no-encryption        leave the overlay of a new cluster in clear text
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
    *) fail "there is no option $1; --help lists them" ;;
    esac
    shift 2
done
[ "$(id -u)" = 0 ] || fail "run it as root, for example with sudo"
machine=$(uname -m)
case $machine in
x86_64) deb=amd64 ;;
aarch64) deb=arm64 ;;
*) fail "there are no packages for $machine; build Portolan from its source" ;;
esac
# An upgrade goes on. So does a machine without nft, whose agent then reports the lock.
if [ ! -d /var/lib/portolan ] && nft -t list table inet firewalld 2>/dev/null | grep -q '^.flags .*owner'; then
    fail "firewalld has locked its table, so Portolan cannot let its tasks' packets through. Run this, and try again:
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
        download SHA256SUMS || fail "cannot download $from/SHA256SUMS to check $1: put that file beside the packages"
        ;;
    *)
        cp "$from/$1" "$dir" || fail "say with --from where the packages are"
        [ ! -e "$from/SHA256SUMS" ] || cp "$from/SHA256SUMS" "$dir" || fail "cannot read $from/SHA256SUMS"
        ;;
    esac
    [ ! -e "$dir/SHA256SUMS" ] || (cd "$dir" && sha256sum "$1" | grep -qxFf - SHA256SUMS) ||
        fail "$from/$1 does not have the sum in SHA256SUMS, so nothing is installed: copy both files again from one release"
    echo "$dir/$1"
}
# Runs apt-get, and waits up to ten minutes for its locks: a new machine often updates itself at its first boot. apt's own
# DPkg::Lock::Timeout does not cover the locks of the lists and of the downloads.
apt_get() {
    for try in $(seq 300); do
        status=0
        LC_ALL=C DEBIAN_FRONTEND=noninteractive apt-get "$@" 2>"$dir/errors" || status=$?
        if [ $status = 0 ] || ! grep -q 'Could not get lock' "$dir/errors"; then break; fi
        [ "$try" != 1 ] || echo "Waiting for another program that uses apt or dpkg: $(grep -m 1 'Could not get' "$dir/errors")" >&2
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
    apt_get update -qq || echo "apt-get update failed. Trying the lists of packages that this machine has." >&2
    apt_get install -y "$package" || fail "apt cannot install the package: remove the cause above, and run this again"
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
    command -v nft >/dev/null || echo "Install nft, too: it closes the overlay to strangers." >&2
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
    echo "$config exists and stays as it is${token:+, except for the token}." >&2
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
portolan check --config /etc/portolan.toml || fail "correct /etc/portolan.toml, and run this again"

if [ ! -d /run/systemd/system ]; then
    echo "There is no systemd here. Start the agent with: portolan agent --config /etc/portolan.toml"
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
        [ "$try" != 60 ] || fail "the agent still runs the earlier program: \`portolan status\` says why"
        sleep 1
    done
fi
if ! systemctl enable --now portolan; then
    journalctl --no-pager -n 20 -u portolan >&2 || true
    fail "the agent does not start: its last messages are above"
fi
if [ -n "$founds" ] && [ -n "$encrypts" ] && ! portolan encryption on >/dev/null; then
    echo "The overlay is not encrypted. Remove the cause above, and run: portolan encryption on" >&2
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
