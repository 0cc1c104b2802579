"""The entry point of `python3 -m bench`."""
import sys

from bench.cli import main

if __name__ == "__main__":
    try:
        main(sys.argv[1:])
    except KeyboardInterrupt:
        sys.exit("stopped")
