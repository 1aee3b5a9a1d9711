"""The samples of pool_member.py, streamed by the libraries of `make suite NAME=frameworks`."""

import io
import json
import pathlib
import tarfile

from torch.utils.data import DataLoader

SIZE, SHARDS = 100, 12


def _row(number):
    return {"number": number, "label": number % 4, "input": 3.0 + number % 5}


def write_files(folder):
    for shard in range(SHARDS):
        rows = [_row(number) for number in range(shard * SIZE, (shard + 1) * SIZE)]
        (folder / f"{shard:02d}.jsonl").write_text("".join(json.dumps(row) + "\n" for row in rows))
        with tarfile.open(folder / f"{shard:02d}.tar", "w") as archive:
            for row in rows:
                info, data = tarfile.TarInfo(f"{row['number']}.json"), json.dumps(row).encode()
                info.size = len(data)
                archive.addfile(info, io.BytesIO(data))
    (folder / "held-out.json").write_text("".join(json.dumps(_row(0)) + "\n" for _ in range(7)))


def _of_datasets(files, kind, produced):
    import datasets

    names = ["held-out.json"] * (kind == "skip") + sorted(one.name for one in files.glob("*.jsonl"))
    paths = [str(files / name) for name in names]
    stream = datasets.load_dataset("json", data_files=paths, split="train", streaming=True)
    stream = stream.skip(7) if kind == "skip" else stream
    stream = stream.map(produced)
    return stream.shuffle(seed=1, buffer_size=8) if kind == "shuffle" else stream


def _of_webdataset(files, produced):
    import webdataset

    urls = str(files / "{00..11}.tar")
    stream = webdataset.WebDataset(urls, shardshuffle=12).decode().map(lambda one: one["json"])
    return stream.map(produced).shuffle(8)


def loader_of(settings, produced, ours):
    library, _, kind = settings["data"].partition(" ")
    files, options = pathlib.Path(settings["files"]), {"num_workers": settings.get("workers", 0)}
    if library == "datasets":
        return DataLoader(_of_datasets(files, kind, produced), settings["batch"], **options)
    if library == "webdataset":
        import webdataset

        stream = _of_webdataset(files, produced)
        return webdataset.WebLoader(stream, batch_size=settings["batch"], **options)
    from torchdata import nodes
    from torchdata.stateful_dataloader import StatefulDataLoader

    if kind == "nodes":
        from torch.utils.data import default_collate

        batches = nodes.Batcher(nodes.IterableWrapper(ours["stateful"](settings)), 4)
        return nodes.Loader(nodes.Mapper(batches, default_collate))
    if kind == "indexed":
        dataset, options["shuffle"] = list(map(_row, range(SIZE * SHARDS))), True
    else:
        dataset = _of_datasets(files, "", produced) if kind == "datasets" else ours[kind](settings)
    return StatefulDataLoader(dataset, settings["batch"], **options)
