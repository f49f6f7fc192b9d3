"""A cluster as its operator knows it, and the commands of docs/guides/cluster.md that change it."""

import itertools
import json
import re
import shlex
import time

from harness import Api, eventually

from .load import Load

JOIN_WORKER = "kijabi token create --print-join-command"
JOIN_MASTER = f"{JOIN_WORKER} --certificate-key $(kijabi certs upload)"


class Cluster:
    """`rng` draws all choices. `cut` are machines that are on but need not work, as in a partition."""

    def __init__(self, lan, rng, program=None, interruptions=0.25, write_every=0.2):
        self.lan, self.rng, self.program, self.interruptions = lan, rng, program, interruptions
        self.masters, self.workers, self.cut = [], [], []
        self.backups, self.generation, self.write_every = [], 0, write_every
        # The machine and the claim of a volume that must keep its data.
        self.volume = (None, "")
        # Called before each look at the cluster; each returns True once it is done.
        self.remedies = []
        self._names, self._began = itertools.count(1), time.monotonic()

    def say(self, text):
        print(f"{time.monotonic() - self._began:5.0f} s  {text}", flush=True)

    @property
    def machines(self):
        return self.masters + self.workers

    def working(self, machines):
        return [it for it in machines if it.is_on and it not in self.cut]

    def client(self, master=None):
        api = self.api.within("default")
        api.server = f"https://{(master or self.working(self.masters)[0]).address}:6443"
        return api

    def new_machine(self, name=None, address=None):
        return self.lan.machine(name or f"n{next(self._names)}", address, self.program)

    def type(self, machine, command):
        """Runs a command that must succeed. Now and then a first run of it is killed."""
        self.say(f"{machine}: {re.split(' --(admin|token)', command)[0]}")
        if self.rng.random() >= self.interruptions:
            return machine.run(command)
        lines, seconds = self.rng.randint(0, 3), self.rng.random() ** 2
        if (said := machine.interrupt(command, lines, seconds)) is not None:
            return said
        self.say(f"it was killed {seconds:.2f} s after {lines} lines, and is run again")
        code, said = machine.attempt(command)
        # The kill may have come after the last step.
        assert code == 0 or "nothing to recover" in said, said
        return said

    def found(self, *flags, machine=None):
        first, self.flags = machine or self.new_machine(), flags
        self.type(first, first.setup_command(" ".join(["kijabi init", *flags])))
        self.masters.append(first)
        self.api = Api(first.file("admin.conf"))
        self.load = Load(
            self.api, lambda: [self.client(it).server for it in self.masters if it.is_on], self.write_every
        )
        self.lan.callback(self.load.stop)
        return first

    def join(self, machine, as_master, flags="", server=None):
        """Pastes the line that another machine prints, perhaps with another address of the server."""
        if machine not in self.machines:
            # Of two addresses, a new node takes the primary one.
            machine.address = re.search(r"inet ([\d.]+)", machine.run("ip -4 address show eth0"))[1]
        helper = self.rng.choice([it for it in self.working(self.masters) if it is not machine])
        printed = eventually(lambda: helper.run(JOIN_MASTER if as_master else JOIN_WORKER))
        own, rest = re.search(r"^kijabi join (\S+) (.*)", printed, re.M).groups()
        self.type(machine, machine.setup_command(f"kijabi join {server or own} {rest} {flags}"))
        if machine not in self.machines:
            (self.masters if as_master else self.workers).append(machine)

    def forget(self, machine):
        (self.masters if machine in self.masters else self.workers).remove(machine)

    def reset(self, machine):
        self.forget(machine)
        return self.type(machine, "kijabi reset --force")

    def status(self, machine, *variables):
        output = machine.attempt(f"env {shlex.join(variables)} kijabi status -o json 2>/dev/null")[1]
        assert output, f"no status on {machine}"
        return json.loads(output)

    def leader(self):
        def find():
            members = self.status(self.working(self.masters)[0])["store"]["members"]
            names = [it["name"] for it in members if (it["status"] or {}).get("isLeader")]
            return [it for it in self.masters if it.name in names]

        return eventually(find, "a leader")[0]

    def supervise(self):
        """Does what systemd does, and what a machine has asked for."""
        self.remedies = [remedy for remedy in self.remedies if not remedy()]
        for machine in self.machines:
            if machine.is_on and not machine.is_running():
                self.say(f"{machine} is restarted after: {machine.log.read_text().splitlines()[-1]}")
                machine.start()
