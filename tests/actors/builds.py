"""Builds of rayqueue for the upgrade tests: copies of the checkout with a few changes, and the previous release."""

from __future__ import annotations

import compileall
import os
import re
import shutil
import subprocess
import sys
import zipfile
from pathlib import Path

import pytest

import rayqueue.actors
from rayqueue.common.protocol.features import THIS_RELEASE
from rayqueue.common.protocol.versions import NEWEST_VERSION

ROOT = Path(__file__).parents[2]

# Its processes cannot run together with those of the checkout.
PREVIOUS_RELEASE = "0.8.0"
PREVIOUS_COMMIT = "d77ccc7cf08fb3da48b5db85ac78eb9434c144c7"

NEXT_RELEASE = "999.0.0"
NEXT_LEVEL = THIS_RELEASE.max_level + 1
# At the next level, the deletion of a topic writes a record with this tag, which the checkout cannot read.
NEXT_RECORD_TAG = 900
# A setting that only the next release has.
NEXT_SETTING = "next.setting"

_NEXT_RECORD = f"""
class NextRemoveTopicRecord(RemoveTopicRecord, frozen=True, tag={NEXT_RECORD_TAG}):
    required_level: ClassVar[int] = {NEXT_LEVEL}


Record = NextRemoveTopicRecord | (
"""
_NEXT_HANDLER = f"""
def _delete_topics(image, request, context):
    from rayqueue.common.metadata.records import NextRemoveTopicRecord

    result = topics.delete_topics(image.state, request)
    if image.state.feature_level >= {NEXT_LEVEL}:
        result.records[:] = [NextRemoveTopicRecord(record.topic_id) for record in result.records]
    return result


COMMANDS[messages.DeleteTopicsRequest] = _delete_topics
"""
_NEXT_FIELD = f"next_field: Annotated[int, Since({NEWEST_VERSION + 1})] = 0"
_NEXT_IMPORTS = "from typing import Annotated\nfrom rayqueue.common.protocol.versions import Since\n"

# Python runs this as `sitecustomize` in every process of the previous release, including Ray's workers.
_ISOLATION = """
import os
import sys

# The finder of an editable installation would supply the checkout's modules where this release has none.
sys.meta_path[:] = [finder for finder in sys.meta_path if not finder.__module__.startswith("__editable___rayqueue")]
# CI requires the codec's extension, which this build lacks.
os.environ["RAYQUEUE_CODEC"] = "plain"
"""


class Build:
    """A directory that contains the package of one version."""

    def __init__(self, directory: Path, version: str) -> None:
        self.directory = directory
        self.version = version
        self._package = directory / "rayqueue"

    def compile(self) -> None:
        """Writes the bytecode as an installer does. With PYTHONDONTWRITEBYTECODE, every process would compile again."""
        assert compileall.compile_dir(self._package, quiet=1)

    def replace(self, file: str, pattern: str, replacement: str) -> None:
        """Replaces the first match of a regular expression in a file of the package."""
        path = self._package / file
        text, count = re.subn(pattern, replacement, path.read_text(), count=1)
        assert count, f"{file} does not contain {pattern!r}."
        path.write_text(text)

    def add_field(self, file: str, class_name: str, field: str) -> None:
        """Appends a field to a struct or a dataclass."""
        self.replace(file, rf"(?s)(\nclass {class_name}\b.*?\n)(\n\n|\n    @)", rf"\1    {field}\n\2")

    def move_module(self, old: str, new: str) -> None:
        """Renames a module within its package, and changes the imports. Both names are relative to `rayqueue`."""
        old_path, new_path = (self._package / f"{name.replace('.', '/')}.py" for name in (old, new))
        old_path.rename(new_path)
        package = old.rpartition(".")[0]
        import_of_module = rf"(from rayqueue\.{package} import .*\b){old_path.stem}\b"
        for path in self._package.rglob("*.py"):
            text = path.read_text()
            changed = re.sub(import_of_module, rf"\1{new_path.stem} as {old_path.stem}", text).replace(old, new)
            if changed != text:
                path.write_text(changed)

    def launch(self, *arguments: object) -> subprocess.Popen[str]:
        """Starts Python with this build and with pipes. Standard error is merged into standard output."""
        return subprocess.Popen(
            [sys.executable, *map(str, arguments)],
            cwd="/",
            env={**os.environ, "PYTHONPATH": str(self.directory)},
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
        )

    def python(self, *arguments: object, status: int = 0) -> str:
        """Runs Python with this build, checks its exit status and returns its output."""
        with self.launch(*arguments) as process:
            try:
                output, _ = process.communicate()
            finally:
                process.kill()
        assert process.returncode == status, output
        return output

    def command(self, *arguments: object, status: int = 0) -> str:
        """Runs the `rayqueue` command of this build, like `python`."""
        return self.python("-m", "rayqueue", *arguments, status=status)

    def wheel(self) -> Path:
        """Packs the build as a wheel without dependencies, so that Ray installs it without a package index."""
        path, info = self.directory / f"rayqueue-{self.version}-py3-none-any.whl", f"rayqueue-{self.version}.dist-info"
        with zipfile.ZipFile(path, "w") as wheel:
            for file in self._package.rglob("*"):
                if file.is_file() and file.suffix != ".pyc":
                    wheel.write(file, file.relative_to(self.directory))
            wheel.writestr(f"{info}/METADATA", f"Metadata-Version: 2.1\nName: rayqueue\nVersion: {self.version}\n")
            wheel.writestr(f"{info}/WHEEL", "Wheel-Version: 1.0\nRoot-Is-Purelib: true\nTag: py3-none-any\n")
            wheel.writestr(f"{info}/RECORD", "")
        return path


def copy_of_checkout(directory: Path, version: str = THIS_RELEASE.version) -> Build:
    """Returns a build with the code of the checkout."""
    package = directory / "rayqueue"
    shutil.copytree(Path(rayqueue.__file__).parent, package, ignore=shutil.ignore_patterns("*.cpp"))
    shutil.copytree(Path(rayqueue.actors.__file__).parent, package / "actors", dirs_exist_ok=True)
    build = Build(directory, version)
    build.replace("common/util/version.py", r'__version__ = ".*"', f'__version__ = "{version}"')
    return build


def previous_release(directory: Path) -> Build:
    """Returns that release from the repository's history, or skips the test if the history is not available."""
    version, commit = PREVIOUS_RELEASE, PREVIOUS_COMMIT
    if shutil.which("git") is None:
        pytest.skip(f"The test builds release {version} from the repository's history, which requires git.")
    git = ["git", "-C", str(ROOT)]
    lookup = subprocess.run([*git, "cat-file", "-e", commit], capture_output=True, text=True)
    if lookup.returncode != 0:
        pytest.skip(
            f"Git does not find commit {commit[:8]}, which is release {version}. Use a full clone, "
            f"or run 'git fetch --unshallow'. {lookup.stderr.strip()}"
        )
    directory.mkdir()
    archive = directory / "sources.zip"
    subprocess.run([*git, "archive", "-0", "--output", archive, commit, "rayqueue", "actors"], check=True)
    shutil.unpack_archive(archive, directory)
    (directory / "actors").rename(directory / "rayqueue" / "actors")
    (directory / "sitecustomize.py").write_text(_ISOLATION)
    return Build(directory, version)


def next_release(directory: Path) -> Build:
    """Returns a build with one more feature level, and with changes that the compatibility policy allows."""
    build = copy_of_checkout(directory, NEXT_RELEASE)
    build.replace("common/protocol/features.py", r"max_level=\d+", f"max_level={NEXT_LEVEL}")
    build.replace("common/metadata/records.py", r"\nRecord = \(\n", _NEXT_RECORD)
    build.replace("server/controller/controller.py", r"\Z", _NEXT_HANDLER)
    setting = f'    next_setting: int = setting(0, integer(0, 9), "A setting.", level={NEXT_LEVEL})\n'
    build.replace("common/config/broker.py", r"(?=    num_partitions: )", setting)

    build.replace("common/protocol/versions.py", r"NEWEST_VERSION = \d+", f"NEWEST_VERSION = {NEWEST_VERSION + 1}")
    for file, class_names in {
        "common/protocol/controller.py": ("PartitionInfo", "MetadataRequest", "HeartbeatRequest", "RaftRequest"),
        "common/protocol/replica.py": ("ProduceResult", "FetchPart", "ReplicaAck", "ReplicatePart"),
        "common/protocol/groups.py": ("GroupHeartbeatResponse",),
        "common/protocol/health.py": ("ProcessReport",),
    }.items():
        build.replace(file, r"(?=from rayqueue)", _NEXT_IMPORTS)
        for class_name in class_names:
            build.add_field(file, class_name, _NEXT_FIELD)

    build.add_field("server/cluster/options.py", "ActorOptions", "next_option: int = 0")
    build.add_field("server/cluster/options.py", "ClusterOverview", "next_field: int = 0")
    build.replace("actors/deployment/ray_actors.py", r"(?=    def stop\(self\))", "    def next_method(self): ...\n\n")
    build.move_module("server.cluster.options", "server.cluster.next_options")
    build.move_module("actors.runtime.coordinator_directory", "actors.runtime.next_directory")
    return build
