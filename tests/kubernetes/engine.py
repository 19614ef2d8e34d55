"""Stands in for a container engine: a bridge with DNS, and containers that have nothing but the program.

A container has its own network and a read-only root. It has its own user too, unless the test runs in
a user namespace, which has only root. There are no control groups. The caller must have namespaces of its own.
"""

import itertools
import os
import re
import shlex
import shutil
import socket
import struct
import subprocess
import threading
import time
from pathlib import Path

HOST = "10.88.0.1"
PATIENCE = 300
HAS_USERS = Path("/proc/self/uid_map").read_text().split()[2] != "1"


def sh(script, stdin=None):
    ran = subprocess.run(["bash", "-euo", "pipefail", "-c", script], input=stdin, capture_output=True, text=True,
                         timeout=2 * PATIENCE)
    assert ran.returncode == 0, f"{script}\n{ran.stdout}{ran.stderr}"
    return ran.stdout


def failure(script):
    """Returns the output of a script that must fail."""
    return sh(f"if {script} 2>&1; then false; fi")


def until(what, probe):
    """Returns the first true result of `probe`."""
    end, problem = time.monotonic() + PATIENCE, ""
    while time.monotonic() < end:
        try:
            if result := probe():
                return result
        except (OSError, AssertionError) as error:
            problem = error
        time.sleep(0.25)
    raise AssertionError(f"waited in vain until {what} {problem}")


def background(work, *arguments):
    threading.Thread(target=work, args=arguments, daemon=True).start()


def daemon(line):
    words = line.split()
    return subprocess.Popen(words, stdout=open(f"logs/{words[0]}", "a"), stderr=subprocess.STDOUT)


def volume(path, group):
    path = Path(path).absolute()
    path.mkdir(parents=True, exist_ok=True)
    os.chown(path, 0, group if HAS_USERS else 0)
    path.chmod(0o2775)
    return path


def start_network(resolve):
    """`resolve` returns the addresses of a name."""
    sh(f"""mount -t tmpfs run /run; ip link set lo up; ip link add pods address 02:00:00:00:00:01 type bridge
           ip address add {HOST}/24 dev pods; ip link set pods up; ip route add default dev pods""")
    server = socket.socket(type=socket.SOCK_DGRAM)
    server.bind((HOST, 53))

    def serve():
        while True:
            query, client = server.recvfrom(512)
            labels, at = [], 12
            while length := query[at]:
                labels.append(query[at + 1:at + 1 + length].decode())
                at += 1 + length
            found = resolve(".".join(labels))
            answers = found if query[at + 2] == 1 else []  # Only records of type A.
            head = query[:2] + struct.pack("!5H", 0x8580 if found else 0x8583, 1, len(answers), 0, 0)
            records = (struct.pack("!3HIH", 0xC00C, 1, 1, 0, 4) + socket.inet_aton(it) for it in answers)
            server.sendto(head + query[12:at + 5] + b"".join(records), client)

    background(serve)


class Sandbox:
    """The network of a pod or a service. No address is used twice."""

    numbers = itertools.count(2)

    def __init__(self, name, host_name=None):
        number = next(self.numbers)
        self.name, self.link, self.address = name, f"pod{number}", f"10.88.0.{number}"
        self.directory, self.log = Path(f"sandboxes/{number}").absolute(), Path(f"logs/{name}")
        etc = self.directory / "root/etc"
        etc.mkdir(parents=True)
        (etc / "hosts").write_text(f"127.0.0.1 localhost\n{self.address} {host_name or name}\n")
        (etc / "resolv.conf").write_text(f"nameserver {HOST}\nsearch cluster.local\noptions ndots:5\n")
        (etc / "nsswitch.conf").write_text("hosts: files dns\n")
        sh(f"""n={self.link}; ip netns add $n; ip link add $n type veth peer name eth0 netns $n
               ip link set $n master pods up; ip -n $n address add {self.address}/24 dev eth0
               ip -n $n link set eth0 up; ip -n $n link set lo up""")

    def run(self, arguments, variables, mounts, user, program="skerry", **streams):
        """Starts a container; `mounts` are (source, target, is_read_only). The script exec/NAME then enters it."""
        root, path = self.directory / "root", os.path.realpath(shutil.which(program))
        libraries = re.findall(r"(=> )?(/\S+)", sh(f"ldd {shlex.quote(path)}"))
        image = [(it, f"/lib/{Path(it).name}" if is_searched else it, True) for is_searched, it in libraries]
        image += [(path, f"/usr/bin/{program}", True), ("/etc/ssl/certs", "/etc/ssl/certs", True)]
        steps = [["mount", "--bind", root, root]]
        for source, target, is_read_only in image + [("/proc", "/proc", False), ("/dev", "/dev", False)] + mounts:
            inside = root / target[1:]
            inside.parent.mkdir(parents=True, exist_ok=True)
            inside.mkdir(exist_ok=True) if os.path.isdir(source) else inside.touch()
            steps.append(["mount", "--rbind", source, inside])
            steps += [["mount", "-o", "remount,bind,ro", inside]] * is_read_only
        steps.append(["mount", "-o", "remount,bind,ro", root])
        variables = {"PATH": "/usr/bin", "LD_LIBRARY_PATH": "/lib", **variables}
        enter = ["env", "-i", *map("=".join, variables.items()), shutil.which("chroot")]
        enter += [f"--userspec={user}"] * HAS_USERS + [str(root)]
        steps.append(["exec", *enter, program, *arguments])
        script = "\n".join(shlex.join(map(str, step)) for step in steps)
        streams = {"stdout": self.log.open("a"), "stderr": self.log.open("a"), **streams}
        self.process = subprocess.Popen(
            ["nsenter", f"--net=/run/netns/{self.link}", "unshare", "--mount", "sh", "-ec", script], **streams)
        Path(f"exec/{self.name}").write_text(f'exec nsenter -t {self.process.pid} -m -n {shlex.join(enter)} "$@"')
        return self.process

    def disconnect(self):
        """Packets to the address vanish from now on."""
        sh(f"ip link set {self.link} down")
