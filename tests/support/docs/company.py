"""The small company of the tutorial, in containers: its server, two rented servers, a bucket, a phone and a monitor."""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager

from tests.support.containers.bare_machine import BareMachine
from tests.support.containers.images import firewall_machine_image, ssh_machine_image
from tests.support.containers.machine import USER
from tests.support.containers.network import Network, address_of, log, wait_for_log
from tests.support.containers.podman import podman
from tests.support.containers.stores import keeping_bucket
from tests.support.docs.guide import check_output, missing, with_words
from tests.support.docs.pages import Block, Command, blocks, commands
from tests.support.package import packages
from tests.support.plain_output import unwrapped
from tests.support.waiting import Polls

PUBLIC_KEY = "ssh-ed25519 AAAA... threefold"  # as the pages show it
_MAX_ALERT_S = 600
_PYTHON = "/unpacked/bin/python"
# Prints what ntfy would show, and each call of the heartbeat.
_RECEIVER = """
import http.server, json
class Receiver(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        self.answer("heartbeat")
    def do_POST(self):
        message = json.loads(self.rfile.read(int(self.headers["content-length"])))
        self.answer(message.get("title", "") + "\\n" + message["message"])
    def answer(self, text):
        print(text, flush=True)
        self.send_response_only(200)
        self.end_headers()
server = http.server.HTTPServer(("", 8000), Receiver)
print("listening", flush=True)
server.serve_forever()
"""


class Page:
    """Follows a page on machines with a terminal. ``words``: what stands on the page, and what is typed instead.

    The page's ``text`` blocks show output that belongs to no single command, such as a message on the phone.
    ``content`` is read in place of the page's file.
    """

    def __init__(self, page: str, words: Mapping[str, str], content: str | None = None) -> None:
        self._words = words
        self._commands = commands(page, content)
        self._texts = [block for block in blocks(page, content) if block.language == "text"]

    def type(self, machine: BareMachine, *, fails: bool = False) -> str:
        """Type the next command, which has to say what the page shows. Returns its output."""
        command = self._commands.pop(0)
        output = machine.enter(with_words(command.text, self._words), fails=fails)
        check_output(command, output)
        return output

    def type_until(self, beginning: str, machine: BareMachine) -> None:
        """Type all commands before the next one that begins so."""
        while not self._commands[0].text.startswith(beginning):
            self.type(machine)

    def skip_until(self, beginning: str) -> None:
        """Leave out all commands before the next one that begins so, because they are for another machine."""
        while not self._commands[0].text.startswith(beginning):
            del self._commands[0]

    def type_rest(self, machine: BareMachine) -> str:
        """Type the remaining commands, and return their output. Each text block must have been compared."""
        assert not self._texts, self._texts
        return "".join(self.type(machine) for _ in list(self._commands))

    def check_text(self, output: str) -> None:
        """Check that ``output`` has what the next text block shows."""
        block = self._texts.pop(0)
        check_output(Command(block.page, block.line, "the text block", _lines(block)), output)

    def wait_for_text(self, read: Callable[[], str]) -> None:
        """Wait until ``read`` returns what the next text block shows."""
        block = self._texts.pop(0)
        for _ in Polls(str(block), _MAX_ALERT_S, read, every=1):
            if not missing(_lines(block), read()):
                return


def _lines(block: Block) -> tuple[str, ...]:
    return tuple(line.strip() for line in block.text.splitlines())


def _only_for_a_change(address: str) -> Callable[[str], str]:
    """Answer `alerts set` with the address, and the same question of `init` with Enter."""
    return lambda screen: address if screen.endswith("[unchanged]: ") else ""


def fetched_file(machine: BareMachine, report: str) -> str:
    """Type the command for the server that a report has printed, and return the recovery file that scp would copy."""
    (command,) = re.findall(r"sudo install .*? ~\w+", unwrapped(report))
    machine.user(command)
    return machine.user("cat crm.recovery")


def copy_sftp_program(server: BareMachine, rented: BareMachine) -> None:
    """Carry threefold-sftp from the administrator's home folder on one machine to that on the other."""
    program = f"/home/{USER}/threefold-sftp"
    podman("exec", "--interactive", rented.name, "tee", program, text=server.root(f"cat {program}"))


class Company:
    """The machines of the tutorial.

    ``words`` has what is typed in place of the providers' addresses, and ``answers`` what is typed for each question.
    ``debian`` is the release of the machines that are booted next.
    """

    def __init__(self, net: Network, debian: int = 12) -> None:
        self.debian = debian
        self.file = ""  # the recovery file, as the administrator has put it away
        self._net = net
        self._receiver = f"{net.name}_receiver"
        self.bucket, endpoint = keeping_bucket(net)
        self.answers: dict[str, str | Callable[[str], str]] = {
            "access key id": self.bucket.config.access_key_id,
            "secret access key": self.bucket.config.secret_access_key,
            "file with the private key": "store-key",
            "Is it one of them": "y",
            "Password of crm": "of-the-application",
            r"database's site\?": "n",
            "How long may a save wait": "",
            r"Use it\?|Do you want to continue|Go on\?": "y",
        }
        self.server = self.machine("server")
        self.rented = {name: self.rented_server(name) for name in ("one", "two")}

        unpacked = [f"--volume={packages()}/unpacked:/unpacked:ro", "--env=PATH=/unpacked/bin:/usr/bin"]
        place = [f"--name={self._receiver}", f"--network={net.default}", f"--entrypoint={_PYTHON}"]
        podman("run", "--detach", *place, *unpacked, ssh_machine_image(), "-c", _RECEIVER)
        wait_for_log(self._receiver, "listening")
        receiver = f"{address_of(self._receiver)}:8000"
        self.words = {
            "region=eu-central-1": f"allow_http=true&endpoint={endpoint}&provider=aws",
            "https://ntfy.sh": f"ntfy://{receiver}",
            "https://hc-ping.com": f"http://{receiver}",
        }
        self.answers["Where do alerts go"] = _only_for_a_change(f"ntfy://{receiver}/acme-k7x2m9q4")
        self.answers["this heartbeat"] = _only_for_a_change(f"http://{receiver}/5bf66975")

    def machine(self, name: str, *options: str) -> BareMachine:
        """Boot a Debian whose administrator answers the questions as the tutorial does."""
        return self._boot(name, ssh_machine_image(self.debian), *options)

    def rented_server(self, name: str, *options: str) -> BareMachine:
        """Boot the server ``name``.example.com, which has SSH and Python."""
        image = firewall_machine_image(self.debian)
        made = self._boot(name, image, f"--network-alias={name}.example.com", *options)
        made.root("rm /etc/ssh/ssh_host_*; ssh-keygen -A; systemctl restart ssh")  # the image's keys are not its own
        return made

    def install(self) -> None:
        """Follow the tutorial's first page."""
        page = Page("docs/tutorial/install.md", self.words)
        page.type_until("cat store-key.pub", self.server)
        self.words[PUBLIC_KEY] = page.type(self.server).strip()
        for name, rented in self.rented.items():
            self.words[f"SHA256:{name.upper()}"] = self.prepare(rented, self.server)

    def prepare(self, rented: BareMachine, server: BareMachine) -> str:
        """Give a rented server the program of ``server`` and the company's key. Returns its fingerprint."""
        page = Page("docs/tutorial/install.md#3-prepare-the-two-rented-servers", self.words)
        page.type(server)
        copy_sftp_program(server, rented)
        return re.findall(r"(SHA256:\S+) .*ED25519", page.type_rest(rented))[0]

    def _boot(self, name: str, image: str, *options: str) -> BareMachine:
        made = BareMachine(self._net, name, image, f"--hostname={name}", *options)
        made.answers = self.answers
        return made

    def received(self) -> str:
        """Return the messages that the phone has shown, and a line for each call of the heartbeat."""
        return log(self._receiver)

    @contextmanager
    def switched_off(self, machine: BareMachine) -> Iterator[None]:
        podman("pause", machine.name)
        yield
        podman("unpause", machine.name)
