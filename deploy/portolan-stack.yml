# Runs Portolan on every node of a Swarm, as a global service. `portolan swarm install` deploys the service that this
# file describes. docs/install.md shows how to deploy it by hand.
version: "3.9"

services:
  agent:
    image: ${PORTOLAN_IMAGE:-portolan:0.8.0}
    command: ["agent", "--key-file", "/etc/portolan.key"]
    environment:
      PORTOLAN_BPF_DIR: /host/bpf/portolan
    networks: [host]
    cap_drop: [ALL]
    cap_add:
      # Changes links, routes and the packet filter, and opens transparent sockets.
      - NET_ADMIN
      # Loads eBPF programs, and creates links in the namespaces of containers.
      - SYS_ADMIN
      # Listens on ports below 1024.
      - NET_BIND_SERVICE
      # Ends idle connections of the fast path with a TCP reset.
      - NET_RAW
      # Finds the namespaces and ports of other processes in /host/proc.
      - SYS_PTRACE
    secrets:
      - source: key
        target: /etc/portolan.key
        mode: 0400
    volumes:
      # The agent's state: addresses, tasks and members.
      - state:/var/lib/portolan
      # The engine's socket, the namespaces of its containers, and the agent's own socket. The network plugin and the
      # program `portolan` on the node use that socket.
      - {type: bind, source: /run, target: /run, bind: {propagation: rslave}}
      # The fast path's programs and maps. They keep working between two agents. Docker's AppArmor profile denies
      # writes below /sys/fs/bpf, so the container has them at another path.
      - {type: bind, source: /sys/fs/bpf, target: /host/bpf}
      # The node's cgroups. The fast path connects the node's own processes to services by them.
      - {type: bind, source: /sys/fs/cgroup, target: /host/cgroup, read_only: true}
      # The node's processes: shows who uses a port, and leads to containers that share another one's network.
      - {type: bind, source: /proc, target: /host/proc, read_only: true}
      # The node's nft and its libraries. An older nft crashes on the sets of a newer one, such as those of fail2ban.
      - {type: bind, source: /usr, target: /host/root/usr, read_only: true}
      # The settings of links. In a container, /proc/sys is read-only.
      - {type: bind, source: /proc/sys/net, target: /host/sysnet}
    # The agent ends without leaving the cluster. The fast path keeps working, and the next agent takes it over.
    stop_signal: SIGQUIT
    stop_grace_period: 30s
    deploy:
      mode: global
      placement:
        constraints: [node.platform.os == linux]
      update_config:
        # Two agents on one node would need the same ports.
        order: stop-first
        parallelism: 1
        # The new agent joins the cluster meanwhile.
        delay: 10s
        failure_action: pause
      restart_policy:
        delay: 1s

networks:
  host:
    external: true
    name: host

secrets:
  key:
    external: true
    name: portolan_key

volumes:
  state:
