"""Runs pipeline.py until it has processed the new files in a bucket, and keeps all of its state in that bucket.

    python bucket_job.py DIRECTORY_OR_URI

rayjob-bucket.yaml runs this program on a new Ray cluster each time. Each run continues where the last one has ended.
"""

import argparse

import pipeline

import rayqueue


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("bucket", help="The files arrive in its directory landing, and the state goes to backup.")
    bucket = parser.parse_args().bucket

    # With "force", a run also continues after the previous one was killed. It replaces a run that is still going.
    # The end of the block takes the last backup, and fails the job if that backup is incomplete.
    config = {"backup.uri": f"{bucket}/backup"}
    with rayqueue.start(config=config, restore="force", node_selector={"rayqueue": "job"}, min_nodes=3):
        for stage in pipeline.deploy(f"{bucket}/landing"):
            stage.wait(until_caught_up=True)
            stage.stop()
        print(f"{rayqueue.Queue(name='reviews').qsize()} documents are waiting for a review.")


if __name__ == "__main__":
    main()
