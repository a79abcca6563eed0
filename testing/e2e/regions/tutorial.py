"""Runs the commands of the multi-region tutorial against `flotilla demo --regions`, and checks their output."""

import os
import re
import sys

import transcript
from cluster import require
from transcript import TIME, TIMEOUT_SECONDS


class Tutorial(transcript.Guide):
    path = "docs/guides/multi-region-tutorial.md"
    server, server_ready = "flotilla demo --regions", "demo> "

    def __init__(self, stores):
        super().__init__(stores, {})
        self.store = os.path.join(stores, "demo")

    def start_server(self):
        output = super().start_server("--store", self.store).removesuffix(self.server_ready)
        # The tutorial tells the reader to paste these lines.
        self.run_in_shell("\n".join(re.findall(r"^ +(export .*)$", output, re.M)))
        return output.replace(self.store, "DIR")

    def stable_part(self, output):
        """Removes times, and outside SQL results also the layout, ports and counts other than 0."""
        if TIME.search(output):
            return TIME.sub("Time", output).split()
        output = re.sub(r"\d[\d.,]*", lambda number: "0" if number[0] == "0" else "N", output)
        return output.replace("N ranges", "N range").split()

    def finish(self):
        """Ends the demo's input, as Ctrl-D does."""
        demo = self.server_terminal.process
        demo.stdin.close()
        status = demo.wait(TIMEOUT_SECONDS)
        require(status == 0, f"the demo exited with status {status}")


if __name__ == "__main__":
    sys.exit(transcript.main(Tutorial, __doc__))
