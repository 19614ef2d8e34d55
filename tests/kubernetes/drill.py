"""drill.py chart|compose DIRECTORY SKERRY LINE_WRITER: types the pages on Kubernetes and Compose, and checks the results.

tests/tests/drills/containers.rs runs it in namespaces of its own. With TIER=nightly it types every section.
"""

import http.client
import json
import os
import re
import socket
import ssl
import subprocess
import sys
import threading
import time
import traceback
from contextlib import contextmanager
from pathlib import Path

from cluster import NODES, Cluster
from engine import HOST, Sandbox, background, daemon, failure, sh, start_network, until, volume

ROOT = Path(__file__).resolve().parents[2]
IS_FULL_SIZE = os.environ.get("TIER") == "nightly"
# There is no kubelet's port for `kubectl exec` to reach.
KUBECTL = 'kubectl() { if [ "$1" = exec ]; then sh "exec/$2" "${@:4}"; else command kubectl "$@"; fi; }\n'
TEMPLATE = "helm template skerry packaging/chart --set image.repository=skerry"
UPGRADE = "helm upgrade skerry packaging/chart --reset-then-reuse-values --wait --set"
# kubectl waits for ever if it mistakes a StatefulSet's new pod for the old one (kubernetes/kubernetes#135562).
DELETE_PODS = "kubectl delete pods --wait=false"
BEGUN = time.monotonic()


def say(text):
    print(f"drill: {time.monotonic() - BEGUN:3.0f} s: {text}", flush=True)


def blocks(page):
    """Returns the commands of each section that has some."""
    sections = re.split(r"^#+ ", (ROOT / "docs/operate" / page).read_text(), flags=re.M)
    return {it.split("\n")[0]: "".join(code) for it in sections
            if (code := re.findall(r"```shell\n(.*?)```", it, re.S))}


def ctl(words):
    return sh(f"sh exec/skerry-node-0 skerry ctl {words}")


def stores():
    listed = json.loads(ctl("--json store list"))
    return {it["address"].split(".")[0]: it for it in listed if it["state"] != "Tombstone"}


class Writer:
    """An application's pod: one client for the whole drill, which knows only the Service. Writes into ten regions."""

    def __init__(self):
        sh("install -D -m 644 -t application certs/ca.crt certs/client.crt certs/client.key")
        self.process = Sandbox("writer").run(
            ["skerry.db.svc:2379", "/certs"], {"TIER": os.environ.get("TIER", "")},
            [(Path("application").absolute(), "/certs", True)], "1000:1000", "line_writer",
            stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
        self.keys, self.longest, self.pause = [], 0, threading.Lock()
        background(self.write)

    def write(self):
        while True:
            with self.pause:
                key, begun = f"{len(self.keys) % 10}/{len(self.keys)}", time.monotonic()
                print(key, file=self.process.stdin, flush=True)
                answer = self.process.stdout.readline()
                assert answer == "ok\n", f"a write has failed: {answer}"
                self.keys.append(key)
                self.longest = max(self.longest, time.monotonic() - begun)
            time.sleep(0.1)


def check_keys(keys):
    found = until("the keys are read", lambda: ctl(f"txn get {' '.join(keys)}"))
    assert found.count("written") == len(keys), "a write is lost"


class Chart:
    def __init__(self):
        self.cluster, self.page, self.typed = Cluster(), blocks("kubernetes.md"), set()

    def type(self, section, old="", new=""):
        self.typed.add(section)
        return sh(KUBECTL + self.page[section].replace(old, new))

    def ready(self):
        return {name: pod for name, pod in self.cluster.running().items() if pod.is_ready}

    def settle(self, count):
        """Waits for a healthy cluster of `count` stores, each with the labels of its pod's node."""
        until(f"{count} pods are ready", lambda: len(self.ready()) == len(self.cluster.running()) == count)
        until("it is healthy", lambda: ctl("health") and stores().keys() == self.ready().keys())
        for name, store in stores().items():
            pod = self.ready()[name]
            node = pod.spec["nodeName"]
            assert {f"zone={NODES[node]}", f"host={node}"} <= set(store["labels"]), (node, store)
            assert pod.probe("livenessProbe")

    @contextmanager
    def step(self, name, count, ready_min):
        """Afterwards there must be `count` pods. At no time may fewer than `ready_min` be ready."""
        is_over = threading.Event()

        def watch():
            while not is_over.wait(0.05):
                if len(ready := set(self.ready())) < ready_min:
                    # The kubelet's last probe may be older than the next pod's turn. The newest pod comes first,
                    # because the probe of one that is leaving can hang until all the others are gone too.
                    for it, pod in reversed(self.cluster.running().items()):
                        if len(ready) < ready_min and it not in ready and pod.probe("readinessProbe"):
                            ready.add(it)
                    assert len(ready) >= ready_min, f"{name}: only {ready} are ready"

        background(watch)
        self.writer.longest, before = 0, len(self.writer.keys)
        yield
        self.settle(count)
        settled = len(self.writer.keys)
        until("the client writes to every region", lambda: len(self.writer.keys) > settled + 10)
        is_over.set()
        say(f"{name}: {len(self.writer.keys) - before} writes, none failed, the longest {self.writer.longest:.1f} s")

    def until_replaced(self, pods):
        until("all pods are new", lambda: all(self.ready().get(name, old) is not old for name, old in pods.items()))

    def validate(self):
        sh("helm lint --strict packaging/chart --set image.repository=skerry")
        sh("kubectl label namespace default pod-security.kubernetes.io/warn=restricted")
        variant = f"--values '{ROOT}/tests/kubernetes/values.yaml'"
        for values in ["", variant, f"{variant} --set tls.source=insecure,zones.source=none,zones.required=false"]:
            sh(f"{TEMPLATE} {values} | kubectl create --dry-run=server --validate=strict --warnings-as-errors -f -")
        sh(f"""{TEMPLATE} {variant} -s templates/configmap.yaml | sed '1,/skerry.toml/d' >skerry.toml
               grep 'isolation-level = "zone"' skerry.toml; skerry config check skerry.toml""")
        for value, reason in [("nodes.replicas=2", "replicas"), ("store.replicas=2", "store"),
                              ("backup.url=/data", "url"), ("image.repository=", "no image is published"),
                              ("zones.required=true,zones.source=none", "needs a zones.source")]:
            assert reason in failure(f"{TEMPLATE} --set {value}")
        assert "rename the release" in failure(TEMPLATE.replace("skerry", "a" * 40, 1))
        say("helm and the API server accept the chart, under the restricted Pod Security Standard")

    def install(self):
        self.type("Install")
        self.settle(3)
        assert len({NODES[pod.spec["nodeName"]] for pod in self.ready().values()}) == 3
        # The boundaries of transactional keys are padded to eight bytes.
        keys = [f"{0x30 + digit:x}{'00' * 7}f8" for digit in range(1, 10)]
        ctl("config set merge-schedule-limit 0")
        self.https(self.ready()["skerry-node-0"].sandbox.address, 2379, "skerry.db.svc",
                   ["certs/ca.crt", "certs/admin.crt", "certs/admin.key"], "/pd/api/v1/regions/split",
                   json.dumps({"split_keys": keys, "retry_limit": 100}))
        until("the Service has its name", lambda: self.cluster.resolve("skerry.db.svc.cluster.local"))
        self.writer = Writer()
        say("installed in three zones")

    @staticmethod
    def https(address, port, name, files, path, body=None):
        context, connection = ssl.create_default_context(cafile=files[0]), http.client.HTTPConnection(address, port)
        context.load_cert_chain(*files[1:])
        context.verify_flags &= ~ssl.VERIFY_X509_STRICT
        connection.sock = context.wrap_socket(socket.create_connection((address, port)), server_hostname=name)
        connection.request("POST" if body else "GET", path, body)
        response = connection.getresponse()
        assert response.status == 200, response.read()
        return response.read().decode()

    def scrape(self):
        """Returns the page of each target of the ServiceMonitor."""
        monitor = json.loads(sh("kubectl get servicemonitor skerry -o json"))["spec"]
        selector = ",".join(map("=".join, monitor["selector"]["matchLabels"].items()))
        slices, pages = json.loads(sh(f"kubectl get endpointslices -l {selector} -o json"))["items"], []
        for endpoint in monitor["endpoints"]:
            tls = endpoint["tlsConfig"]
            files = {"scrape.ca": tls["ca"]["secret"], "scrape.crt": tls["cert"]["secret"],
                     "scrape.key": tls["keySecret"]}
            for path, it in files.items():
                Path(path).write_bytes(self.cluster.stored["Secret", "db", it["name"]][it["key"]])
            pages += [self.https(target["addresses"][0], port["port"], tls["serverName"], list(files), "/metrics")
                      for it in slices for port in it["ports"] or [] if port["name"] == endpoint["port"]
                      for target in it["endpoints"]]
        return pages

    def until_reloaded(self, targets):
        reloaded = re.compile(r'skerry_certificate_reloads_total{result="(?!failed)\w+"} [1-9]')
        until("all have new certificates", lambda: sum(bool(reloaded.search(it)) for it in self.scrape()) == targets)

    def grow(self, name):
        with self.step(name, 5, ready_min=3):
            self.type("Adding stores")
            until("all stores have replicas", lambda: all(it["regions"] for it in stores().values()))

    def upgrade(self):
        with self.step("rolling upgrade of both StatefulSets", 5, ready_min=4):
            old = self.ready()
            self.type("Upgrades and restarts")
            assert all(pod.is_over for pod in old.values())

    def shrink(self):
        with self.step("5 stores to 3", 3, ready_min=3):
            self.type("Removing stores")

    def replace(self, pod, count):
        with self.step(f"a new volume for {pod}", count, ready_min=count - 1):
            old, store = self.ready()[pod], stores()[pod]["id"]
            self.type("Replacing a volume", "skerry-node-1", pod)
            self.until_replaced({pod: old})
            assert [it["regions"] for it in json.loads(ctl("--json store list")) if it["id"] == store] == [0]

    def fail(self):
        with self.step("all pods deleted at once, for new addresses", 5, ready_min=4):
            old = self.ready()
            sh(f"{DELETE_PODS} --all")
            self.until_replaced(old)
        with self.step("a machine is down, and a restart waits for it", 5, ready_min=4):
            def can_evict():
                return self.cluster.call("POST", "/api/v1/namespaces/db/pods/skerry-store-0/eviction?dryRun=All", {
                    "apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": "skerry-store-0"}}, [429])

            old = {name: pod for name, pod in self.ready().items() if "node" in name}
            until("the budget allows an eviction", can_evict)
            # A commit that meets the power cut has an unknown outcome, by right.
            with self.writer.pause:
                old["skerry-node-1"].cut_power()
                until("it is noticed", lambda: "NOT healthy" in failure("sh exec/skerry-node-0 skerry ctl health"))
            until("the budget allows none", lambda: not can_evict())
            log = old["skerry-node-2"].sandbox.log
            before = len(log.read_text())
            sh("kubectl rollout restart statefulset skerry-node")
            until("the first pod waits", lambda: re.search("waiting to stop.*healthy", log.read_text()[before:]))
            sh(f"{DELETE_PODS} skerry-node-1")
            self.until_replaced(old)
            sh("kubectl rollout status statefulset skerry-node")
        with self.step("all machines lose power, and get new addresses; the client pauses", 5, 0), self.writer.pause:
            old = self.ready()
            for pod in old.values():
                pod.cut_power()
            sh(f"{DELETE_PODS} --all")
            self.until_replaced(old)

    def operate(self):
        with self.step("8 targets scraped, and certificates renewed", 5, ready_min=5):
            self.type("Monitoring")
            self.type("Renewing certificates")
            self.until_reloaded(8)
        self.shrink()
        with self.step("3 nodes to 5", 5, ready_min=3):
            sh(f"{UPGRADE} nodes.replicas=5")
            until("five vote", lambda: ctl("scheduler members").count("voter") == 4)
        with self.step("5 nodes to 3", 3, ready_min=3):
            self.type("Five schedulers")

    def back_up_and_restore(self):
        Path("s3").mkdir()
        daemon("env AWS_ACCESS_KEY_ID=my-key-id AWS_SECRET_ACCESS_KEY=my-secret weed server -dir=s3 -s3 -s3.port=9000 "
               f"-ip={HOST} -master.peers=none -master.volumeSizeLimitMB=64 -volume.max=30")
        until("the bucket exists", lambda: sh(
            "curl -sSf -X PUT --noproxy '*' --aws-sigv4 aws:amz:us-east-1:s3 -u my-key-id:my-secret -w '%{http_code}' "
            f"-H 'x-amz-content-sha256: UNSIGNED-PAYLOAD' http://{HOST}:9000/my-bucket"))
        Path("s3.env").write_text(f"AWS_ENDPOINT=http://{HOST}:9000\nAWS_ALLOW_HTTP=true\nAWS_REGION=us-east-1\n"
                                  "AWS_ACCESS_KEY_ID=my-key-id\nAWS_SECRET_ACCESS_KEY=my-secret\n")
        saved = list(self.writer.keys)
        with self.step("backups", 3, ready_min=2):
            self.type("Backups")
            until("there is a backup", lambda: ctl("backup describe s3://my-bucket/skerry"))
        self.writer.pause.acquire()
        check_keys(self.writer.keys)
        sh("helm uninstall skerry; kubectl delete pvc --all")
        say("uninstalled")
        values = "backup.credentialsSecret=s3,backup.keySecret=backup-key,monitoring.serviceMonitor=true"
        self.type("With cert-manager", "--wait", f"--wait --set {values},zones.source=pod")
        self.settle(3)
        for certificate in json.loads(sh("kubectl get certificates -o json"))["items"]:
            self.cluster.issue(certificate)
        self.until_reloaded(6)
        self.type("Restoring")
        check_keys(saved)
        say(f"{len(saved)} keys restored into a new cluster, with renewed Secrets of cert-manager's layout")

    def begin_small(self):
        sh("""helm uninstall skerry; kubectl delete pvc --all
              helm install skerry packaging/chart --wait --set image.repository=skerry,nodes.replicas=1 \
                --set 'tls.source=insecure,config.storage.api-version=2'""")
        ctl("txn put 1 written 2 written")
        sh(f"{UPGRADE} nodes.replicas=3")
        self.settle(3)
        check_keys(["1", "2"])
        say("one node without TLS, of API version 2, has grown to three")


def chart():
    it = Chart()
    it.validate()
    it.install()
    it.grow("3 stores to 5")
    it.upgrade()
    it.shrink()
    check_keys(list(it.writer.keys))
    if IS_FULL_SIZE:
        it.replace("skerry-node-1", 3)
        it.grow("3 stores to 5, on the drained volumes")
        it.replace("skerry-store-1", 5)
        it.fail()
        it.operate()
        it.back_up_and_restore()
        it.begin_small()
        assert it.typed == it.page.keys()


def compose():
    services = json.loads(sh("docker-compose -f packaging/compose/compose.yaml config --format json"))["services"]
    user = re.search("^USER (.*)", Path("packaging/image/Containerfile").read_text(), re.M)[1]
    # A new volume has the owner of that directory in the image.
    owned = re.search(r"^owned=\((.*)\)", Path("packaging/image/context").read_text(), re.M)[1].split()
    running = {}
    start_network(lambda name: [running[name].address] if name in running else [])

    def up():
        for name, service in services.items():
            assert all(running[it].process.wait() == 0 for it in service.get("depends_on", []))
            if name not in running or running[name].process.poll() is not None:
                assert all(f".{it['target']}" in owned for it in service["volumes"])
                mounts = [(volume(f"volumes/{it['source']}", int(user.split(":")[1])), it["target"], "read_only" in it)
                          for it in service["volumes"]]
                running[name] = Sandbox(name)
                running[name].run(service["command"], service.get("environment", {}), mounts, user)
        for name, service in services.items():
            if test := service["healthcheck"].get("test"):
                until(f"{name} is healthy", lambda: sh(f"sh exec/{name} {' '.join(test[1:])}"))

    # The second round renews the certificates, and gives a node a new address.
    for line in 2 * blocks("compose.md")["Docker Compose"].splitlines():
        _, _, verb, rest = line.split(" ", 3)
        if verb == "up":
            up()
        elif verb == "stop":
            running[rest].process.terminate()
            assert running.pop(rest).process.wait() == 0
        else:
            printed = until(line, lambda: [sh(f"sh {verb}/{rest}")])[0]
    assert printed.strip() == "world"
    say("three nodes of the Compose file serve with TLS, also while one is stopped")


def give_up(*exception):
    """Any thread's failure ends the drill. This is process 1, so all others end too."""
    for log in sorted(Path("logs").iterdir()):
        lines = [line[:250] for line in log.read_text().splitlines() if "audit:" not in line]
        print(f"---- {log}", *lines[-15:], sep="\n", file=sys.stderr)
    traceback.print_exception(*exception)
    sys.stderr.flush()
    os._exit(1)


def main(drill, directory, *programs):
    assert os.getpid() == 1, "the drill changes mounts and networks, so it needs namespaces of its own"
    os.umask(0o022)
    for name in ["bin", "exec", "logs"]:
        Path(directory, name).mkdir(parents=True)
    os.chdir(directory)
    Path("packaging").symlink_to(ROOT / "packaging")
    for program in map(Path, programs):
        Path("bin", program.name).symlink_to(program)
    # No variable may lead to the user's own cluster, or to a proxy.
    kept = {name: os.environ[name] for name in ["PATH", "TIER", "LD_LIBRARY_PATH"] if name in os.environ}
    os.environ.clear()
    os.environ.update(kept, PATH=f"{directory}/bin:{kept['PATH']}", HOME=directory, REPOSITORY="skerry", TAG="next")
    os.environ["GOGC"] = "400"  # Saves the control plane processor time.
    sys.excepthook, threading.excepthook = give_up, lambda failed: give_up(*failed[:3])
    {"chart": chart, "compose": compose}[drill]()
    os._exit(0)


main(*sys.argv[1:])
