"""Hosts and a router between them, each in its own network, mount and process namespaces.

The namespaces have no names. Each ends, with all of its processes, when a pipe from this process closes, so even a run
that is killed leaves nothing running. Packets are dropped on the router, so that their sender gets no error.
"""

import shutil
import socket
import subprocess
from collections.abc import Iterable
from contextlib import ExitStack
from pathlib import Path

NAME = "valkey.test"
BLACK_HOLE = "10.0.0.2"

_UNSHARE = ("unshare", "--net", "--pid", "--fork", "--mount-proc")
_FIREWALL = f"""
table ip firewall {{
    chain forward {{
        type filter hook forward priority 0
        ct state invalid drop
    }}
    chain prerouting {{
        type filter hook prerouting priority 0
        ip daddr {BLACK_HOLE} drop
    }}
}}
"""


def missing_requirement() -> str | None:
    """Return why this machine cannot run the scenarios, or None if it can."""
    if missing := [program for program in ("ip", "nft", "unshare", "nsenter") if not shutil.which(program)]:
        return f"they need Linux with iproute2, nftables and util-linux ({', '.join(missing)} not found)"
    command = [*_UNSHARE, "sh", "-ec", "ip link add type veth; nft -f -"]
    trial = subprocess.run(command, input=_FIREWALL, capture_output=True, text=True, check=False)
    return f"they need root's privileges, veth and nftables ({trial.stderr.strip()})" if trial.returncode else None


class Host:
    """A set of namespaces. A command runs in them if it starts with `prefix`."""

    def __init__(self, stack: ExitStack, address: str) -> None:
        self.address = address
        command = [*_UNSHARE, "sh", "-ec", "ip link set lo up; echo ready; exec cat"]
        init = stack.enter_context(subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE))
        # Until this line arrives, the process may still be in the machine's own namespaces.
        if not (init.stdout and init.stdout.readline()):
            raise RuntimeError("could not create the namespaces of a host")
        self.pid = init.pid
        self.prefix = ["nsenter", f"--target={self.pid}", "--net", "--mount", "--wd"]
        self.prefix.append(f"--pid=/proc/{self.pid}/ns/pid_for_children")

    def run(self, *commands: str) -> None:
        subprocess.run([*self.prefix, "sh", "-ec", "\n".join(commands)], check=True)


class Network:
    """Three hosts for servers and one for all clients, joined by a router with a stateful firewall."""

    def __init__(self, stack: ExitStack, directory: Path) -> None:
        self._router = Host(stack, "")
        self._router.run(
            f"nft '{_FIREWALL}'",
            "echo 1 > /proc/sys/net/ipv4/ip_forward",
            "echo 0 > /proc/sys/net/netfilter/nf_conntrack_tcp_loose",  # Only a handshake creates state.
        )
        *self.servers, self.clients = (self._add_host(stack, number) for number in range(1, 5))
        self._hosts_file = directory / "hosts"
        self._hosts_file.touch()
        self.point_name(self.servers[0].address)
        self.clients.run(f"mount --bind '{self._hosts_file}' /etc/hosts")

    def point_name(self, *addresses: str) -> None:
        """Set the addresses that the clients get for `NAME`."""
        lines = [f"127.0.0.1 localhost {socket.gethostname()}", *(f"{address} {NAME}" for address in addresses)]
        with self._hosts_file.open("r+") as file:  # Truncating the file would make the name unknown for a moment.
            file.write("\n".join(lines).ljust(500) + "\n")

    def cut(self, host: Host, others: Iterable[Host]) -> None:
        """Drop all packets between a host and some others."""
        addresses = f"{{ {', '.join(other.address for other in others)} }}"
        self._add_rules(
            f"ip saddr {host.address} ip daddr {addresses} drop", f"ip saddr {addresses} ip daddr {host.address} drop"
        )

    def forget_idle_connections(self, after_s: int) -> None:
        """Drop the packets of any connection that has been silent for this long. It applies from the next packet."""
        self._router.run(f"echo {after_s} > /proc/sys/net/netfilter/nf_conntrack_tcp_timeout_established")

    def forget_connections(self) -> None:
        """Drop the packets of the connections that the clients have now, as a firewall does after a restart."""
        self._add_rules("ct state new ct mark set 1", f"ct original ip saddr {self.clients.address} ct mark 0 drop")

    def _add_rules(self, *rules: str) -> None:
        self._router.run(f"nft '{'; '.join(f'add rule ip firewall forward {rule}' for rule in rules)}'")

    def _add_host(self, stack: ExitStack, number: int) -> Host:
        host, gateway, link = Host(stack, f"10.0.{number}.2"), f"10.0.{number}.1", f"host{number}"
        pair = f"ip link add name {link} type veth peer name eth0 netns {host.pid}"
        subprocess.run(["nsenter", f"--target={self._router.pid}", "--net", *pair.split()], check=True)
        self._router.run(f"ip address add {gateway}/24 dev {link}", f"ip link set {link} up")
        host.run(
            f"ip address add {host.address}/24 dev eth0", "ip link set eth0 up", f"ip route add default via {gateway}"
        )
        return host
