"""The task `images`: the file formats that it reads, and models that learn from them."""

from pathlib import Path

import numpy as np
import pytest
import torch

import decentral
from decentral.errors import UserError
from decentral.tasks import fetch, images, labels, length
from decentral.tasks.images import Augmented
from decentral.tasks.models import MODELS, EvoNorm
from tests.helpers.pictures import GENERATOR, pictures, write_cifar


def write(path, **changes):
    train_x, train_y = pictures(60)
    test_x, test_y = pictures(12)
    arrays = {"train_x": train_x, "train_y": train_y, "test_x": test_x, "test_y": test_y}
    np.savez(path, **{name: of for name, of in (arrays | changes).items() if of is not None})
    return arrays | changes


def config(path, **changes):
    return {
        "workers": 3,
        "steps": 40,
        "task": {"name": "images", "file": str(path), "batch_size": 5},
        "optimizer": {"name": "sgd", "lr": 0.05, "momentum": 0.9},
        "algorithm": {"name": "gossip_pga", "period": 4},
        "topology": {"name": "ring"},
        "network": {"compute_ms": 1},
    } | changes


def test_records_of_cifar_are_a_class_and_three_planes_of_rows(tmp_path):
    batches = write_cifar(tmp_path)
    task = images(1, 0, file=str(tmp_path))
    x, y = fetch(task.train, torch.arange(length(task.train)))
    assert x.shape == (20, 3, 32, 32)
    record = batches["data_batch_2"][1]  # the sixth image
    assert y[5] == record[0]
    assert x[5, 2, 3, 4] == record[1 + 2 * 1024 + 3 * 32 + 4]  # blue, fourth row, fifth column
    assert task.test is not None
    assert (fetch(task.test, torch.arange(4))[1].numpy() == batches["test_batch"][:, 0]).all()


def test_the_model_sees_bytes_at_mean_0_and_deviation_1(tmp_path):
    arrays = write(tmp_path / "images.npz")
    task = images(1, 0, file=str(tmp_path / "images.npz"))
    seen = []
    first = next(module for module in task.model.modules() if isinstance(module, torch.nn.Conv2d))
    first.register_forward_hook(lambda module, inputs, output: seen.append(inputs[0]))
    x, _ = fetch(task.train, torch.arange(60))
    task.model.double()(x)
    assert seen[0].mean().item() == pytest.approx(0, abs=1e-9)
    assert seen[0].std(correction=0).item() == pytest.approx(1)
    assert (x[7].permute(1, 2, 0).numpy() == arrays["train_x"][7]).all()


def test_downscale_averages_squares_of_pixels(tmp_path):
    pixels = np.array([[0, 2, 10, 10], [4, 6, 20, 40]], np.uint8)[None, :, :, None].repeat(6, 0)
    labels = np.arange(6) % 2
    write(tmp_path / "i.npz", train_x=pixels, train_y=labels, test_x=pixels, test_y=labels)
    options = {"file": str(tmp_path / "i.npz"), "channels": "last", "model": {"name": "mlp"}}
    task = images(1, 0, downscale=2, **options)
    for samples in task.train, task.test:
        assert fetch(samples, torch.arange(1))[0].tolist() == [[[[3, 20]]]]
    with pytest.raises(UserError, match="must divide the images' size, 2x4; got 4"):
        images(1, 0, downscale=4, **options)


def test_an_augmented_image_is_moved_over_black_and_sometimes_mirrored(tmp_path):
    x = np.zeros((2, 5, 5), np.uint8)
    x[:, 2, 1] = 9  # one pixel, left of the middle
    write(
        tmp_path / "i.npz", train_x=x, train_y=np.array([0, 1]), test_x=x, test_y=np.array([0, 1])
    )
    task = images(1, 0, file=str(tmp_path / "i.npz"), model={"name": "mlp"}, augment=True, pad=1)
    assert labels(task.train).tolist() == [0, 1]
    torch.manual_seed(0)
    seen = {
        tuple(fetch(task.train, torch.tensor([0]))[0][0, 0].nonzero()[0].tolist())
        for _ in range(200)
    }
    # Rows 1 to 3, columns 0 to 2, and mirrored 2 to 4.
    assert seen == {(row, column) for row in (1, 2, 3) for column in range(5)}


@pytest.mark.parametrize("pad", [0, 2])
def test_a_batch_is_augmented_with_three_draws_for_each_image(pad):
    """Stored runs continue with the same images only while these draws stay as they are."""
    x = torch.randint(256, (9, 3, 5, 7), dtype=torch.uint8, generator=torch.Generator())
    indices = torch.tensor([4, 0, 8, 4, 1, 7, 2])
    torch.manual_seed(0)
    expected = []
    for image in x[indices]:
        down, right, mirror = torch.randint(0, 2**31, (3,)).tolist()
        top, left = down % (2 * pad + 1), right % (2 * pad + 1)
        moved = torch.nn.functional.pad(image, (pad,) * 4)[:, top : top + 5, left : left + 7]
        expected.append(moved.flip(-1) if mirror % 2 else moved)
    data = Augmented(x, torch.arange(9), pad)
    torch.manual_seed(0)
    found, targets = fetch(data, indices)
    assert found.equal(torch.stack(expected))
    assert targets.equal(indices)
    torch.manual_seed(0)
    assert data[4][0].equal(expected[0])


@pytest.mark.slow
@pytest.mark.parametrize(
    "task",
    [{}, {"augment": True, "pad": 1}, {"model": {"name": "resnet", "depth": 8, "width": 4}}],
    ids=["cnn", "augmented", "resnet"],
)
def test_a_run_learns_them(tmp_path, task):
    write(tmp_path / "images.npz")
    made = config(tmp_path / "images.npz")
    result = decentral.run(made | {"task": made["task"] | task})
    assert result.summary["final"]["eval_accuracy"] > 0.9


@pytest.mark.parametrize(
    ("changes", "said"),
    [
        ({"train_x": None}, "not an .npz file with arrays train_x, train_y"),
        ({"train_x": np.zeros((60, 8, 8, 3))}, r"uint8 .* got float64 \[60, 8, 8, 3\]"),
        (
            {"test_x": np.zeros((12, 9, 9, 3), np.uint8)},
            r"the same shape in training and test set; .*12, 9, 9",
        ),
        ({"train_y": np.zeros(59, int)}, "a class, 0 or more, for each of 60 images"),
        ({"test_y": np.full(12, -1)}, "a class, 0 or more, for each of 12 images"),
        ({"train_y": np.array([{}] * 60, dtype=object)}, "not an .npz file"),
    ],
)
def test_other_arrays_are_refused(tmp_path, changes, said):
    write(tmp_path / "images.npz", **changes)
    with pytest.raises(UserError, match=said):
        images(1, 0, file=str(tmp_path / "images.npz"))


def test_channels_may_be_first_or_last(tmp_path):
    arrays = write(tmp_path / "last.npz")
    first = {name: arrays[name].transpose(0, 3, 1, 2) for name in ("train_x", "test_x")}
    write(tmp_path / "first.npz", **arrays | first)
    last, first = (images(1, 0, file=str(tmp_path / f"{at}.npz")).train for at in ("last", "first"))
    assert torch.equal(*(fetch(data, torch.arange(60))[0] for data in (last, first)))


@pytest.mark.parametrize("shape", [(3, 8, 3), (13, 8, 8)])
def test_a_shape_that_does_not_say_where_the_channels_are_is_refused(tmp_path, shape):
    (train_x, train_y), (test_x, test_y) = pictures(60, shape), pictures(12, shape)
    file = str(tmp_path / "images.npz")
    np.savez(file, train_x=train_x, train_y=train_y, test_x=test_x, test_y=test_y)
    with pytest.raises(UserError, match=r"Set task\.channels=first or last"):
        images(1, 0, file=file)
    model = {"name": "mlp"}
    (x, _), (y, _) = (
        fetch(images(1, 0, file=file, channels=channels, model=model).train, torch.arange(60))
        for channels in ("first", "last")
    )
    assert (x.numpy() == train_x).all()
    assert (y.numpy() == train_x.transpose(0, 3, 1, 2)).all()


def test_grey_images_have_no_channels_to_place(tmp_path):
    x, y = pictures(6, (8, 8))
    np.savez(tmp_path / "grey.npz", train_x=x, train_y=y, test_x=x, test_y=y)
    with pytest.raises(UserError, match=r"have no channels; remove task\.channels"):
        images(1, 0, file=str(tmp_path / "grey.npz"), channels="last")


def test_other_files_are_refused(tmp_path):
    with pytest.raises(UserError, match="does not exist; name an unpacked cifar"):
        images(1, 0, file=str(tmp_path / "nowhere"))
    with pytest.raises(UserError, match=r"has no data_batch_1\.bin; use the binary version"):
        images(1, 0, file=str(tmp_path))
    (tmp_path / "data_batch_1").write_bytes(b"pickled")
    with pytest.raises(UserError, match="reading that can run code; use the binary version"):
        images(1, 0, file=str(tmp_path))
    write_cifar(tmp_path)
    (tmp_path / "test_batch.bin").write_bytes(b"\0" * 3072)
    with pytest.raises(UserError, match="must have records of 3073 bytes; it has 3072"):
        images(1, 0, file=str(tmp_path))
    (tmp_path / "text.npz").write_text("none")
    with pytest.raises(UserError, match=r"is not an \.npz file"):
        images(1, 0, file=str(tmp_path / "text.npz"))


def test_a_resnet_has_a_depth_of_six_blocks_and_two(tmp_path):
    write(tmp_path / "images.npz")
    with pytest.raises(UserError, match=r"6 blocks \+ 2.*got 9"):
        images(1, 0, file=str(tmp_path / "images.npz"), model={"name": "resnet", "depth": 9})
    model = images(1, 0, file=str(tmp_path / "images.npz"), model={"name": "resnet"}).model
    weighted = [p for p in model.parameters() if p.dim() > 1 and p.shape[-1] != 1]
    assert len(weighted) == 20


def test_evonorm_divides_by_the_deviation_of_eight_groups():
    norm = EvoNorm(16).double()
    norm.weight.data.uniform_(1, 2)
    norm.bias.data.uniform_()
    x = GENERATOR.normal(size=(2, 16, 3, 4)) * 3
    sigmoid = np.clip(x / 6 + 0.5, 0, 1)
    deviation = np.sqrt(x.reshape(2, 8, -1).var(axis=2) + 1e-5).repeat(2, axis=1)
    weight, bias = (p.detach().numpy().reshape(-1, 1, 1) for p in (norm.weight, norm.bias))
    expected = weight * x * sigmoid / deviation[..., None, None] + bias
    # The tolerance is absolute, because the bias may nearly cancel the other term.
    np.testing.assert_allclose(norm(torch.from_numpy(x)).detach(), expected, rtol=0, atol=1e-12)


@pytest.mark.parametrize(
    ("name", "options", "parameters"),
    [("resnet", {"norm": "evo"}, 272_474), ("vgg11", {}, 579_786)],
)
def test_models_are_as_large_as_those_of_the_benchmark(name, options, parameters):
    model = MODELS[name](shape=(3, 32, 32), classes=10, **options)
    assert sum(parameter.numel() for parameter in model.parameters()) == parameters


@pytest.mark.slow
def test_the_resnet_with_batchnorm_averages_the_statistics_of_its_workers(tmp_path):
    write(tmp_path / "images.npz")
    model = {"name": "resnet", "depth": 8, "width": 4, "norm": "batch"}
    options = {"file": str(tmp_path / "images.npz"), "model": model}
    task = images(2, 0, **options)
    kinds = [type(layer) for layer in task.model.modules()]
    assert (kinds.count(torch.nn.BatchNorm2d), kinds.count(torch.nn.GroupNorm)) == (7, 0)
    config = {
        "workers": 2,
        "steps": 1,
        "task": {"name": "images", "sampling": "full", **options},
        "algorithm": "parallel_sgd",
        "optimizer": {"name": "sgd", "lr": 0.1},
    }
    trained = decentral.run(config).model
    task.model.train()(torch.stack([task.train[i][0] for i in range(len(task.train))]))
    torch.testing.assert_close(next(running_means(trained)), next(running_means(task.model)))


def running_means(model):
    return (value for name, value in model.named_buffers() if name.endswith("running_mean"))


def test_vgg11_refuses_small_images(tmp_path):
    write(tmp_path / "images.npz")
    with pytest.raises(UserError, match=r"needs 32x32 pixels; got 8x8\. Use cnn"):
        images(1, 0, file=str(tmp_path / "images.npz"), model={"name": "vgg11"})


@pytest.mark.system
@pytest.mark.nightly
def test_the_sweep_on_cifar_runs_on_another_file(tmp_path):
    write(tmp_path / "images.npz")
    config = Path(__file__).parents[2] / "configs" / "paper" / "deep_images.yaml"
    small = {
        "steps": 12,
        "task.data": None,
        "task.file": str(tmp_path / "images.npz"),
        "task.batch_size": 2,
        "task.model.depth": 8,
        "task.model.width": 4,
        "lr_schedule.warmup": 2,
        "record": {"every": 6},
        "compare.processes": 1,
    }
    done = decentral.compare(config, out=tmp_path / "sweep", **small)
    assert not len(done.failed)
    assert sorted(done.table.method) == ["aga", "gossip", "local", "parallel", "pga"]
    assert np.isfinite(done.table.eval_loss).all()
