# shellcheck shell=sh
# Functions that unpack packages of Debian releases that this machine does not run. They install nothing.

fail() {
    echo "$0: $*" >&2
    exit 1
}

# use_suites SUITE...: gives this shell an apt of its own, in the directory `apt`.
use_suites() {
    # shellcheck disable=SC2016 # apt-get replaces it
    mirror=${DEBIAN_MIRROR:-$(apt-get indextargets --format '$(REPO_URI)' 'Created-By: Packages' 'Label: Debian' | head -n 1)}
    [ -n "$mirror" ] || fail "apt knows no Debian archive here: set DEBIAN_MIRROR to the address of one"
    mkdir -p apt/lists/partial apt/cache/archives/partial
    for suite in "$@"; do
        echo "deb [signed-by=/usr/share/keyrings/debian-archive-keyring.gpg] $mirror $suite main"
    done | sort -u >apt/sources.list
    cat >apt/apt.conf <<END
Dir::Etc::sourcelist "$PWD/apt/sources.list";
Dir::Etc::sourceparts "/dev/null";
Dir::State::lists "$PWD/apt/lists";
Dir::State::status "/dev/null";
Dir::Cache "$PWD/apt/cache";
// Images of containers turn the cache off, and each command would then parse all lists again.
Binary::apt-get::Dir::Cache::pkgcache "pkgcache.bin";
Binary::apt-cache::Dir::Cache::pkgcache "pkgcache.bin";
APT::Sandbox::User "root";
END
    export APT_CONFIG="$PWD/apt/apt.conf"
    apt-get -qq update || fail "apt cannot read Debian's archive at $mirror: see above"
}

# unpack DIR PACKAGE...: unpacks packages into DIR.part. The caller renames it once it is complete.
unpack() {
    rm -rf "$1.part"
    mkdir -p "$1.part"
    (
        cd "$1.part" || exit
        shift
        apt-get -qq download "$@" >&2
        for package in *.deb; do
            # Leaves out documentation, and drivers for hardware that a virtual machine does not have.
            dpkg-deb --fsys-tarfile "$package" | tar -x --exclude='kernel/drivers/[!nv]*' --exclude='kernel/sound' \
                --exclude='drivers/net/ethernet' --exclude='drivers/net/wireless' --exclude='./usr/share'
            rm "$package"
        done
    )
}

# unpack_nft DIR SUITE: unpacks nft and iptables of a release with their libraries, all below DIR/usr. DIR/bin/nft starts it.
unpack_nft() {
    # shellcheck disable=SC2046 # names of packages
    unpack "$1" -t "$2" $(apt-cache depends -o APT::Default-Release="$2" --recurse --no-recommends --no-suggests \
        --no-conflicts --no-breaks --no-replaces --no-enhances nftables iptables | grep '^[a-z]')
    (
        cd "$1.part" || exit
        [ ! -d lib ] || cp -a lib usr
        rm -rf bin lib lib64 sbin usr/lib64
        mkdir bin
        loader=$(find usr/lib/*-linux-gnu -name 'ld-linux-*.so.*')
        # This nft needs its own C library, and therefore its own loader.
        cat >bin/nft <<END
#!/bin/sh
root=\${0%/bin/nft}
exec "\$root/$loader" --library-path "\$root/${loader%/*}" "\$root/usr/sbin/nft" "\$@"
END
        chmod 755 bin/nft
    )
    mv "$1.part" "$1"
}
