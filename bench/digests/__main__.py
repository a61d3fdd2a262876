import sys

from bench.digests.report import main

sys.exit(main())
