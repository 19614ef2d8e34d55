"""Kubernetes' own API server, controllers and scheduler, with stand-ins for what needs machines or images.

The stand-ins act only on the API's objects, and know nothing of the chart: a kubelet for six nodes in three zones, DNS
from EndpointSlices, a provisioner of volumes, and cert-manager.
"""

import base64
import json
import os
import re
import shutil
import ssl
import time
import urllib.request
from collections import defaultdict
from pathlib import Path
from urllib.error import HTTPError

from engine import HOST, Sandbox, background, daemon, sh, start_network, until, volume

ZONE = "topology.kubernetes.io/zone"
NODES = {f"machine-{number}": f"zone-{number // 2}" for number in range(6)}
CONTROLLERS = ("statefulset,job,endpointslice,disruption,garbagecollector,persistentvolume-binder,pvc-protection,"
               "root-ca-cert-publisher")
CUSTOM = {"cert-manager.io": ["Certificate", "Issuer"], "monitoring.coreos.com": ["ServiceMonitor", "PrometheusRule"]}
# Seconds for which DNS still gives an old answer, or none.
DNS_LAG = 2
NEW_KEY = "openssl req -x509 -config /dev/null -nodes -newkey ec -pkeyopt ec_paramgen_curve:P-256"


def encoded(path):
    return base64.b64encode(Path(path).read_bytes()).decode()


class Cluster:
    def __init__(self):
        self.pods, self.slices, self.stored = {}, {}, {}
        start_network(self.resolve)
        sh(f"""{NEW_KEY} -subj /CN=kubernetes -keyout kube-ca.key -out kube-ca.crt \
                 -addext basicConstraints=critical,CA:TRUE -addext keyUsage=keyCertSign
               {NEW_KEY} -subj /CN=api -keyout api.key -out api.crt -CA kube-ca.crt -CAkey kube-ca.key \
                 -addext subjectAltName=IP:{HOST}
               echo admin,admin,1,system:masters >tokens
               kubectl config set-cluster it --server https://{HOST}:6443 --certificate-authority kube-ca.crt
               kubectl config set-credentials it --token admin
               kubectl config set-context it --cluster it --user it
               kubectl config use-context it""")
        self.trust = ssl.create_default_context(cafile="kube-ca.crt")
        daemon("etcd --data-dir /run/etcd")
        daemon(f"""kube-apiserver --etcd-servers http://127.0.0.1:2379 --advertise-address {HOST} --cert-dir .
               --tls-cert-file api.crt --tls-private-key-file api.key --token-auth-file tokens --authorization-mode RBAC
               --service-account-issuer https://kubernetes --service-account-key-file api.crt
               --service-account-signing-key-file api.key --service-cluster-ip-range 10.96.0.0/24
               --disable-admission-plugins TaintNodesByCondition
               --feature-gates PodTopologyLabelsAdmission=true,SizeBasedListCostEstimate=false""")
        until("the API server is ready", lambda: self.open("GET", "/readyz"))
        common = "--kubeconfig .kube/config --leader-elect=false --secure-port 0"
        daemon(f"kube-controller-manager {common} --controllers {CONTROLLERS} --pvclaimbinder-sync-period 1s "
               "--root-ca-file kube-ca.crt --flex-volume-plugin-dir plugins")
        daemon(f"kube-scheduler {common}")
        for name, zone in NODES.items():
            self.call("POST", "/api/v1/nodes", {
                "metadata": {"name": name, "labels": {ZONE: zone, "kubernetes.io/hostname": name}},
                "status": {"capacity": {"cpu": "8", "memory": "32Gi", "pods": "10"}}})
        for group, kinds in CUSTOM.items():
            for kind in kinds:
                self.define(group, kind)
        self.watch("/api/v1/secrets", self.on_stored)
        self.watch("/api/v1/configmaps", self.on_stored)
        self.watch("/api/v1/pods", self.on_pod)
        self.watch("/api/v1/persistentvolumeclaims", self.on_claim)
        self.watch("/apis/discovery.k8s.io/v1/endpointslices", self.on_slice)
        self.watch("/apis/cert-manager.io/v1/certificates", lambda event, it: event == "ADDED" and self.issue(it))

    def open(self, method, path, body=None):
        kind = "application/merge-patch+json" if method == "PATCH" else "application/json"
        request = urllib.request.Request(f"https://{HOST}:6443{path}", body and json.dumps(body).encode(),
                                         {"Authorization": "Bearer admin", "Content-Type": kind}, method=method)
        return urllib.request.urlopen(request, context=self.trust)

    def call(self, method, path, body=None, tolerated=()):
        try:
            return json.load(self.open(method, path, body))
        except HTTPError as error:
            assert error.code in tolerated, f"{method} {path}: {error.read()}"

    def watch(self, path, handle):
        def follow():
            while True:
                for event in map(json.loads, until(f"{path} is served", lambda: self.open("GET", f"{path}?watch=1"))):
                    if event["type"] != "ERROR":
                        handle(event["type"], event["object"])
        background(follow)

    def define(self, group, kind):
        plural, anything = f"{kind.lower()}s", {"type": "object", "x-kubernetes-preserve-unknown-fields": True}
        version = {"name": "v1", "served": True, "storage": True, "schema": {"openAPIV3Schema": anything}}
        self.call("POST", "/apis/apiextensions.k8s.io/v1/customresourcedefinitions", {
            "metadata": {"name": f"{plural}.{group}"},
            "spec": {"group": group, "scope": "Namespaced", "names": {"kind": kind, "plural": plural},
                     "versions": [version]}})

    def on_stored(self, _, it):
        decode = base64.b64decode if it["kind"] == "Secret" else str.encode
        files = {key: decode(value) for key, value in it.get("data", {}).items()}
        self.stored[it["kind"], it["metadata"]["namespace"], it["metadata"]["name"]] = files

    def on_pod(self, _, it):
        uid = it["metadata"]["uid"]
        if uid in self.pods:
            self.pods[uid].metadata = it["metadata"]
        elif "nodeName" in it["spec"]:
            self.pods[uid] = Pod(self, it)
            background(self.pods[uid].run)

    def on_claim(self, event, claim):
        if event == "ADDED":
            reference = {key: claim["metadata"][key] for key in ("name", "namespace", "uid")}
            self.call("POST", "/api/v1/persistentvolumes", {"metadata": {"name": reference["uid"]}, "spec": {
                "claimRef": reference, "capacity": claim["spec"]["resources"]["requests"],
                "accessModes": claim["spec"]["accessModes"], "hostPath": {"path": "/unused"}}}, tolerated=[409])

    def on_slice(self, event, it):
        """There is no kube-proxy, so the name of any Service leads to its pods."""
        names, metadata = defaultdict(list), it["metadata"]
        service = f"{metadata['labels']['kubernetes.io/service-name']}.{metadata['namespace']}.svc.cluster.local"
        for endpoint in (event != "DELETED" and it["endpoints"]) or []:
            if endpoint["conditions"]["ready"]:
                names[service] += endpoint["addresses"]
                names[f"{endpoint.get('hostname')}.{service}"] += endpoint["addresses"]
        self.slices.setdefault(metadata["uid"], [(0, {})]).append((time.monotonic() + DNS_LAG, names))

    def resolve(self, name):
        now = time.monotonic()
        visible = ([names for since, names in history if since < now][-1] for history in list(self.slices.values()))
        return [address for names in visible for address in names.get(name, [])]

    def issue(self, certificate):
        """Writes the Secret of a Certificate as cert-manager does, but signs with the cluster's authority."""
        spec, usages = certificate["spec"], {"client auth": "clientAuth", "server auth": "serverAuth"}
        extensions = {"extendedKeyUsage": [usages[it] for it in spec.get("usages", []) if it in usages],
                      "subjectAltName": [f"DNS:{name}" for name in spec.get("dnsNames", [])]}
        flags = " ".join(f"-addext '{name}={','.join(items)}'" for name, items in extensions.items() if items)
        sh(f"{NEW_KEY} -subj /CN={spec['commonName']} -days {int(spec['duration'][:-1]) // 24} {flags} "
           "-CA kube-ca.crt -CAkey kube-ca.key -keyout tls.key -out tls.crt")
        secret = {"metadata": {"name": spec["secretName"]}, "type": "kubernetes.io/tls", "data": {
            "tls.crt": encoded("tls.crt"), "tls.key": encoded("tls.key"), "ca.crt": encoded("kube-ca.crt")}}
        path = f"/api/v1/namespaces/{certificate['metadata']['namespace']}/secrets"
        if not self.call("POST", path, secret, tolerated=[409]):
            self.call("PUT", f"{path}/{spec['secretName']}", secret)

    def running(self):
        return {pod.name: pod for pod in list(self.pods.values()) if not pod.is_over}


class Pod:
    """What a kubelet does for one pod. It probes more often, and fails the drill instead of restarting a container."""

    def __init__(self, cluster, it):
        self.cluster, self.metadata, self.spec = cluster, it["metadata"], it["spec"]
        self.name, self.namespace = self.metadata["name"], self.metadata["namespace"]
        self.api = f"/api/v1/namespaces/{self.namespace}"
        self.is_ready = self.is_over = self.has_power_failed = False
        self.projected, self.token = {}, None
        domain = f"{self.spec.get('subdomain')}.{self.namespace}.svc.cluster.local"
        self.sandbox = Sandbox(self.name, f"{self.name}.{domain}")

    def is_deleted(self):
        return "deletionTimestamp" in self.metadata

    def run(self):
        self.report("Pending")
        for container in self.spec.get("initContainers", []) + self.spec["containers"]:
            code = self.supervise(container)
            is_meant = code == 0 and self.is_deleted() or self.has_power_failed
            assert is_meant or self.spec["restartPolicy"] == "Never", f"{self.name} has exited with {code}"
            if code != 0:
                break
        self.sandbox.disconnect()
        self.is_over = True
        while self.has_power_failed and not self.is_deleted():
            time.sleep(0.2)
        self.report("Failed" if code else "Succeeded")
        while not self.is_deleted():
            time.sleep(0.2)
        options = {"gracePeriodSeconds": 0, "preconditions": {"uid": self.metadata["uid"]}}
        self.cluster.call("DELETE", f"{self.api}/pods/{self.name}", options, tolerated=[404, 409])

    def cut_power(self):
        """The pod stays down until it is deleted."""
        self.has_power_failed = True
        self.sandbox.disconnect()
        self.sandbox.process.kill()

    def supervise(self, container):
        volumes = until("the volumes exist", lambda: {it["name"]: self.mount(it) for it in self.spec["volumes"]})
        mounts = [(volumes[it["name"]], it["mountPath"], it.get("readOnly", False)) for it in container["volumeMounts"]]
        variables, user = self.variables(container), "{runAsUser}:{runAsGroup}".format(**self.spec["securityContext"])
        arguments = [re.sub(r"\$\((\w+)\)", lambda name: variables[name[1]], it) for it in container["args"]]
        process, is_signalled = self.sandbox.run(arguments, variables, mounts, user), False
        self.report("Running")
        while process.poll() is None:
            if self.is_deleted() and not is_signalled:
                is_signalled = True
                process.terminate()
            if self.probe("readinessProbe") != self.is_ready:
                self.report("Running", is_ready=not self.is_ready)
            for it in self.spec["volumes"]:
                if it["name"] in self.projected:
                    self.mount(it)
            time.sleep(0.3)
        self.report("Running")
        return process.returncode

    def probe(self, kind):
        container = self.spec["containers"][0]
        if kind not in container:
            return False
        get = container[kind]["httpGet"]
        port = next(it["containerPort"] for it in container["ports"] if it["name"] == get["port"])
        url = f"{get['scheme']}://{self.sandbox.address}:{port}{get['path']}"
        try:
            return bool(urllib.request.urlopen(url, timeout=30))
        except OSError:
            return False

    def report(self, phase, is_ready=False):
        self.is_ready, now, address = is_ready, time.strftime("%FT%TZ", time.gmtime()), self.sandbox.address
        status = {"phase": phase, "podIP": address, "podIPs": [{"ip": address}],
                  "conditions": [{"type": "Ready", "status": str(is_ready), "lastTransitionTime": now}]}
        self.cluster.call("PATCH", f"{self.api}/pods/{self.name}/status", {"status": status}, tolerated=[404])

    def variables(self, container):
        fields = {f"metadata.labels['{key}']": value for key, value in self.metadata["labels"].items()}
        fields |= {"metadata.name": self.name, "spec.nodeName": self.spec["nodeName"]}
        found = {"KUBERNETES_SERVICE_HOST": HOST, "KUBERNETES_SERVICE_PORT": "6443"}
        for source in container.get("envFrom", []):
            found |= {key: value.decode() for key, value in self.files({"secret": source["secretRef"]}).items()}
        for it in container["env"]:
            found[it["name"]] = it["value"] if "value" in it else fields[it["valueFrom"]["fieldRef"]["fieldPath"]]
        return found

    def files(self, source):
        if "projected" in source:
            return {path: text for it in source["projected"]["sources"] for path, text in self.files(it).items()}
        if "serviceAccountToken" in source:
            path = f"{self.api}/serviceaccounts/{self.spec['serviceAccountName']}/token"
            self.token = self.token or self.cluster.call("POST", path, {"spec": {}})["status"]["token"]
            return {"token": self.token.encode()}
        if "downwardAPI" in source:
            return {}
        kind, it = ("Secret", source["secret"]) if "secret" in source else ("ConfigMap", source["configMap"])
        stored = self.cluster.stored.get((kind, self.namespace, it.get("name") or it["secretName"]), {})
        paths = {item["key"]: item["path"] for item in it.get("items", [])} or {key: key for key in stored}
        assert it.get("optional") or stored and paths.keys() <= stored.keys(), f"{it} is missing"
        return {path: stored[key] for key, path in paths.items() if key in stored}

    def mount(self, it):
        """Returns a volume's directory. The files of a Secret are links through `..data`, which is swapped."""
        group = self.spec["securityContext"].get("fsGroup", 0)
        if claim := it.get("persistentVolumeClaim"):
            claim = self.cluster.call("GET", f"{self.api}/persistentvolumeclaims/{claim['claimName']}")
            directory = volume(f"volumes/{claim['spec']['volumeName']}", group)
            (directory / "lost+found").mkdir(0o700, exist_ok=True)
            return directory
        directory = volume(self.sandbox.directory / it["name"], group)
        if "emptyDir" not in it and (files := self.files(it)) != self.projected.get(it["name"]):
            self.projected[it["name"]], old = files, (directory / "..data").resolve()
            new = volume(directory / f"..{time.time_ns()}", group)
            for path, text in files.items():
                (new / path).write_bytes(text)
                (new / path).chmod((it.get("projected") or it.get("secret") or it["configMap"])["defaultMode"])
                if not (directory / path).is_symlink():
                    (directory / path).symlink_to(f"..data/{path}")
            (directory / "..next").symlink_to(new.name)
            os.replace(directory / "..next", directory / "..data")
            shutil.rmtree(old, ignore_errors=True)
        return directory
