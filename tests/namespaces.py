"""Machines for tests: Linux namespaces with their own network, processes and /run, and no route to anywhere else."""

import shlex
import subprocess
from pathlib import Path

import psutil

UNSHARE = ["unshare", "--net", "--mount", "--pid", "--fork", "--mount-proc", "--kill-child"]
PREPARE = "mount -t tmpfs tmpfs /run && ip link set lo up"
TIMEOUT = 60
NOBODY = 65534
UNPRIVILEGED = ["setpriv", f"--reuid={NOBODY}", f"--regid={NOBODY}", "--clear-groups", "--no-new-privs"]


def why_no_namespaces():
    """Why this user cannot make a Machine; empty if it can."""
    trial = subprocess.run([*UNSHARE, "sh", "-c", PREPARE], capture_output=True, text=True, timeout=TIMEOUT)
    return f"cannot make namespaces: {trial.stderr.strip()}" if trial.returncode else ""


class Machine:
    """Runs shell commands in ``folder``. The kernel removes it, with all its processes, on exit or if pytest dies."""

    def __init__(self, folder, environment):
        self.folder, self.environment, self.started = folder, environment, []
        command = [*UNSHARE, "sh", "-c", f"{PREPARE} && echo ready && exec cat"]
        self.holder = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
        assert self.holder.stdout.readline() == "ready\n"
        (self.init,) = psutil.Process(self.holder.pid).children()

    def __enter__(self):
        return self

    def __exit__(self, *exception):
        self.holder.communicate(timeout=TIMEOUT)  # closes the input of `cat`, the first process of the namespace
        for process in self.started:
            process.wait(TIMEOUT)

    def start(self, script, log, root=False):
        """Start a script, by default as an unprivileged user, and append its output to a file of the folder."""
        enter = ["nsenter", "--target", str(self.init.pid), "--net", "--mount", "--pid"]
        command = [
            *enter,
            *([] if root else UNPRIVILEGED),
            "bash",
            "-euc",
            f"cd {shlex.quote(str(self.folder))}\n{script}",
        ]
        with open(self.folder / log, "a") as output:
            streams = {"stdin": subprocess.DEVNULL, "stdout": output, "stderr": output}
            self.started.append(subprocess.Popen(command, env=self.environment, **streams))
        return self.started[-1]

    def run(self, script, root=False):
        """Run a script that must succeed; returns its output."""
        log = f"command{len(self.started)}.txt"
        code = self.start(script, log, root).wait(TIMEOUT)
        output = (self.folder / log).read_text()
        assert code == 0, f"{script}\n{output}"
        return output

    def expose(self, folders):
        """Let the unprivileged user reach folders. On this machine only, their private parents hold nothing else."""
        folders = sorted({form for folder in folders for form in (Path(folder), Path(folder).resolve())})
        private = sorted({parent for folder in folders for parent in folder.parents if not parent.stat().st_mode & 1})
        keep, mounts = [], [(parent, ["-t", "tmpfs", "-o", "mode=755", "tmpfs"]) for parent in private]
        for number, folder in enumerate(folders):
            if any(parent in private for parent in folder.parents):
                keep.append((f"/run/kept/{number}", ["--rbind", str(folder)]))
                mounts.append((folder, ["--rbind", f"/run/kept/{number}"]))
        steps = [(shlex.quote(str(target)), shlex.join(source)) for target, source in keep + sorted(mounts)]
        self.run("umask 022\n" + "".join(f"mkdir -p {to}; mount {source} {to}\n" for to, source in steps), root=True)

    def sockets(self):
        """(state, local address, remote address) of each TCP and UDP socket."""
        rows = map(str.split, self.run("ss --all --numeric --tcp --udp --no-header").splitlines())
        return [(row[1], row[4], row[5]) for row in rows]


def connect(one, one_address, other, other_address, name):
    """Join two machines by a cable; its interface has the same name on both."""
    one.run(f"ip link add {name} type veth peer name far", root=True)
    move = ["nsenter", "--target", str(one.init.pid), "--net", "ip", "link", "set", "far", "netns", str(other.init.pid)]
    subprocess.run(move, check=True, timeout=TIMEOUT)
    other.run(f"ip link set far name {name}", root=True)
    for machine, mine, theirs in ((one, one_address, other_address), (other, other_address, one_address)):
        machine.run(f"ip address add {mine} peer {theirs} dev {name}; ip link set {name} up", root=True)


def kill(process):
    """SIGKILL all that a script of :meth:`Machine.start` has started; returns the number of processes."""
    victims = psutil.Process(process.pid).children(recursive=True)
    for victim in victims:  # parents first, so that none reacts to the end of its children
        victim.kill()
    process.wait(TIMEOUT)
    return len(victims)
