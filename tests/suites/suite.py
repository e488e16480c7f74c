"""What the campaign needs to know of a suite."""

import re
from abc import ABC, abstractmethod
from collections.abc import Iterable, Sequence
from pathlib import Path

from packages import CACHE, cached, debian_root, digest, link_tree, output

HERE = Path(__file__).resolve().parent


class Suite(ABC):
    """Foreign tests in *units*, such as packages or modules. Each unit can run alone."""

    name: str
    #: Debian's packages in the root image.
    packages: Sequence[str] = ()
    #: Files of `adapters/`, which the image has in `/suite`.
    adapters: Sequence[str] = ()
    #: How many units share a guest, whose kernel then rewrites their common programs only once.
    batch = 1
    memory_mib = 4096
    #: For one unit.
    timeout_s = 3600
    runs_natively = True

    @property
    def directory(self) -> Path:
        return CACHE / self.name

    @property
    def root(self) -> Path:
        return self.directory / "root"

    @property
    def files(self) -> Path:
        """`/suite` in the image, where each unit starts."""
        return self.root / "suite"

    @property
    def image(self) -> Path:
        return self.directory / "root.img"

    def recipe(self) -> str:
        """If this changes, the files are installed again, and kept results are void."""
        return digest(self.packages, [(HERE / "adapters" / name).read_text() for name in self.adapters])

    def install(self) -> None:
        def fill(root: Path) -> None:
            print(f"{self.name}: installing in {root}")
            self.image.unlink(missing_ok=True)
            link_tree(debian_root(["netbase", "tzdata", *self.packages]), root)
            self.files.mkdir()
            for name in self.adapters:
                output("cp", HERE / "adapters" / name, self.files)
            self.add_files()

        cached(self.root, fill, self.recipe())

    def add_files(self) -> None:
        """Adds what all units need, beyond Debian's packages."""

    def build(self, unit: str) -> None:
        """Adds what only this unit needs, if it is missing, and then deletes the image."""

    @abstractmethod
    def units(self) -> Iterable[str]: ...

    @abstractmethod
    def script(self, unit: str) -> str:
        """The shell commands that run a unit."""

    def parse(self, text: str) -> Iterable[tuple[str, str]]:
        """The tests in a unit's output, each with `pass`, `fail` or `skip`. This reads the adapters' lines."""
        return re.findall(r"^=test= (.+) (pass|fail|skip)$", text, re.M)
