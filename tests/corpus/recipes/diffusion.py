"""Text-to-image diffusion with diffusers."""

import torch
import torch.nn.functional as F
from diffusers import AutoencoderKL, DDPMScheduler, UNet2DConditionModel
from peft import LoraConfig
from torch.utils.data import TensorDataset
from transformers import CLIPTextConfig, CLIPTextModel

from tests.corpus.recipes.common import (
    END,
    EXAMPLES,
    WORDS,
    adamw,
    batches,
    normal,
    padded,
    recipe,
    token_ids,
    transformer_sizes,
)


def small_unet():
    return UNet2DConditionModel(
        sample_size=8,
        block_out_channels=(8, 16),
        layers_per_block=1,
        down_block_types=("CrossAttnDownBlock2D", "DownBlock2D"),
        up_block_types=("UpBlock2D", "CrossAttnUpBlock2D"),
        cross_attention_dim=32,
        attention_head_dim=2,
        norm_num_groups=4,
    )


def denoising_loss(unet, scheduler, latents, text_states, generator):
    noise = torch.randn(latents.shape, generator=generator)
    timesteps = torch.randint(scheduler.config.num_train_timesteps, (len(latents),), generator=generator)
    predicted = unet(scheduler.add_noise(latents, noise, timesteps), timesteps, text_states).sample
    return F.mse_loss(predicted, noise)


@recipe
def diffusers_lora(worker):
    """LoRA on a diffusers UNet, with cached latents."""
    unet, scheduler, generator = small_unet().requires_grad_(False), DDPMScheduler(), torch.Generator().manual_seed(0)
    unet.add_adapter(LoraConfig(r=4, init_lora_weights="gaussian", target_modules=["to_q", "to_k", "to_v", "to_out.0"]))
    optimizer = adamw([each for each in unet.parameters() if each.requires_grad])
    loader = batches(TensorDataset(normal(EXAMPLES, 4, 8, 8), normal(EXAMPLES, 6, 32)))
    unet, optimizer, loader = worker.prepare(unet, optimizer, loader)
    for latents, text_states in loader:
        denoising_loss(unet, scheduler, latents, text_states, generator).backward()
        optimizer.step()
        optimizer.zero_grad()
    return unet


@recipe
def dreambooth(worker):
    """DreamBooth, with a frozen VAE and text encoder that are prepared with the UNet."""
    blocks = {"down_block_types": ["DownEncoderBlock2D"] * 2, "up_block_types": ["UpDecoderBlock2D"] * 2}
    vae = AutoencoderKL(block_out_channels=(8, 8), norm_num_groups=4, **blocks).requires_grad_(False).eval()
    config = CLIPTextConfig(vocab_size=WORDS, bos_token_id=END, eos_token_id=END, **transformer_sizes(layers=2))
    text_encoder = CLIPTextModel(config).requires_grad_(False).eval()
    unet, scheduler, generator = small_unet(), DDPMScheduler(), torch.Generator().manual_seed(0)
    loader = batches(TensorDataset(normal(EXAMPLES, 3, 16, 16), padded([token_ids() for _ in range(EXAMPLES)], END)))
    vae, text_encoder, unet, optimizer, loader = worker.prepare(
        vae, text_encoder, unet, adamw(unet.parameters()), loader
    )
    for images, prompts in loader:
        latents = vae.encode(images).latent_dist.sample(generator) * vae.config.scaling_factor
        denoising_loss(unet, scheduler, latents, text_encoder(prompts)[0], generator).backward()
        torch.nn.utils.clip_grad_norm_(unet.parameters(), 1.0)
        optimizer.step()
        optimizer.zero_grad()
    return unet
