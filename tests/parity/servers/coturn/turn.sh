# shellcheck shell=sh
# A minimal client for STUN (RFC 8489) and TURN (RFC 8656) on top of socat. coturn's own turnutils_uclient is not used,
# because it waits for several seconds before it sends. Messages, attributes and addresses are in upper-case hex.

COOKIE=2112A442
# "relayed!"
PAYLOAD=72656C6179656421

# connect SOCAT_ADDRESS: opens the socket. File descriptor 3 writes to it, 4 reads from it, and $socat is its process.
connect() {
    pipes=$(mktemp -d)
    mkfifo "$pipes/in" "$pipes/out"
    socat -T "${ASK_SECONDS:-3}" - "$1" <"$pipes/in" >"$pipes/out" &
    socat=$!
    exec 3>"$pipes/in" 4<"$pipes/out"
    rm -r "$pipes"
    trap disconnect EXIT
}

# Releases any allocation with a Refresh request whose LIFETIME is 0, and closes the socket.
disconnect() {
    # If socat has timed out, the write raises SIGPIPE, which must not change the exit status.
    (request 0004 000D000400000000) >/dev/null 2>&1 || true
    kill "$socat" 2>/dev/null || true
}

# allocate SOCAT_ADDRESS: connects, allocates a UDP relay, and sets $relay to its address. coturn frees a released port
# about a second later, so this retries on error 508, Insufficient Capacity. Each retry needs a new socket, because
# coturn would answer the old one with the relay 0.0.0.0:0.
allocate() {
    for _ in $(seq $((${ASK_SECONDS:-3} * 5))); do
        connect "$1"
        send 0003 0019000411000000
        response=$(receive)
        case $response in 0113*) ;; *) break ;; esac
        case $(attribute 0009 "$response") in 00000508*) ;; *) break ;; esac
        disconnect
        sleep 0.2
    done
    # shellcheck disable=SC2034 # the caller reads it
    relay=$(attribute 0016 "$response")
}

# permit XOR_ADDRESS: lets a peer's IP address use the relay.
permit() { request 0008 "00120008$1" >/dev/null; }

# send_to XOR_ADDRESS: sends $PAYLOAD to a peer in a Send indication.
send_to() { send 0016 "00120008${1}00130008$PAYLOAD"; }

# request TYPE ATTRIBUTES: prints the success response, or fails.
request() {
    send "$1" "$2"
    response=$(receive)
    case $response in
    "01${1#00}"????"$COOKIE"*) echo "$response" ;;
    *)
        echo "request $1 failed: ${response:-no response}" >&2
        return 1
        ;;
    esac
}

# send TYPE ATTRIBUTES
send() {
    transaction=$(head -c 12 /dev/urandom | basenc --base16)
    printf '%s%04X%s' "$1" $((${#2} / 2)) "$COOKIE$transaction$2" | basenc --base16 -d >&3
}

# Prints the next datagram, or nothing after a timeout.
receive() { dd bs=2048 count=1 status=none <&4 | basenc --base16 -w 0; }

# attribute TYPE MESSAGE: prints the attribute's value, or fails.
attribute() {
    rest=$(echo "$2" | cut -c 41-)
    while [ "${#rest}" -ge 8 ]; do
        length=$((0x$(echo "$rest" | cut -c 5-8)))
        case $rest in "$1"*)
            echo "$rest" | cut -c "9-$((8 + 2 * length))"
            return
            ;;
        esac
        # Values are padded to a multiple of four bytes.
        words=$(((length + 3) / 4))
        rest=$(echo "$rest" | cut -c "$((9 + 8 * words))-")
    done
    echo "no attribute $1 in: ${2:-no message}" >&2
    return 1
}
